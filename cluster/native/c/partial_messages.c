/* Lets a forwarder's subscribers share one copy of a large message while it arrives.

   The primary sends the message on each subscriber's upstream, and these copies arrive interleaved. So the
   bytes of an incomplete string are removed from the upstream's input for as long as they equal those of a
   shared copy. They are restored when the string is complete or differs. pubsub.c then shares the output. */

#include "forward.h"

enum { STRING_BYTES_MIN = 32 << 10 };
enum { SEARCHED_MAX = 16 }; /* limits the cost if all subscribers get different messages */

struct PartialMessage {
    Buffer bytes;  /* as many as any upstream has received */
    size_t length; /* of the complete string */
    size_t references;
    PartialMessage *next, **link; /* `link` is the pointer to this message in its list */
};

/* Return the input behind the header of the string at which the scan has stopped. `data` is NULL if there is
 * none. */
static Slice string_so_far(const Lane *lane) {
    Slice held = buffer_slice(&lane->received);
    size_t at = lane->scan.position;
    const char *newline =
        at < held.size && held.data[at] == '$' ? memchr(held.data + at, '\n', held.size - at) : NULL;
    return newline != NULL ? (Slice){newline + 1, (size_t)(held.data + held.size - newline - 1)}
                           : (Slice){NULL, 0};
}

/* Store `data` at the position `at` of the message, unless that has other bytes there. Returns whether it
 * did. */
static bool maybe_extend(PartialMessage *message, size_t at, Slice data) {
    size_t known = buffer_size(&message->bytes) - at;
    known = known < data.size ? known : data.size;
    if (memcmp(buffer_start(&message->bytes) + at, data.data, known) != 0)
        return false;
    buffer_append(&message->bytes, data.data + known, data.size - known);
    return true;
}

/* Replace the upstream's input from `start` on with `first` and `second`. A new buffer has no spare capacity.
 */
static void replace_input(Upstream *upstream, const char *start, Slice first, Slice second) {
    Buffer *received = &upstream->lane.received, replacement = {0};
    size_t kept = (size_t)(start - buffer_start(received));
    buffer_reserve(&replacement, kept + first.size + second.size);
    buffer_append(&replacement, buffer_start(received), kept);
    append_slice(&replacement, first);
    append_slice(&replacement, second);
    buffer_free(received);
    *received = replacement;
}

static PartialMessage *find_or_add(Front *front, size_t length, Slice start) {
    PartialMessage **list = &front->upstreams.partial_messages, *message = *list;
    for (int searched = 0; message != NULL && searched < SEARCHED_MAX; message = message->next, searched++)
        if (message->length == length && maybe_extend(message, 0, start))
            return message;
    message = allocate_zeroed(sizeof *message);
    *message = (PartialMessage){.length = length, .next = *list, .link = list};
    if (message->next != NULL)
        message->next->link = &message->next;
    return *list = message;
}

void partial_message_begin(Front *front, Upstream *upstream) {
    const Lane *lane = &upstream->lane;
    Slice start = string_so_far(lane);
    if (upstream->partial != NULL || start.size == 0 || lane->scan.position >= STRING_BYTES_MIN)
        return;
    size_t length = strtoul(buffer_start(&lane->received) + lane->scan.position + 1, NULL, 10);
    if (length < STRING_BYTES_MIN || start.size >= length)
        return;
    upstream->partial = find_or_add(front, length, start);
    upstream->partial->references++;
    partial_message_continue(upstream);
}

void partial_message_continue(Upstream *upstream) {
    PartialMessage *message = upstream->partial;
    Slice none = {"", 0}, added = message != NULL ? string_so_far(&upstream->lane) : none;
    if (added.size == 0)
        return;
    size_t moved = upstream->partial_bytes;
    if (moved + added.size < message->length && maybe_extend(message, moved, added)) {
        upstream->partial_bytes += added.size;
        replace_input(upstream, added.data, none, none);
    } else {
        replace_input(upstream, added.data, (Slice){buffer_start(&message->bytes), moved}, added);
        partial_message_release(upstream);
    }
}

void partial_message_release(Upstream *upstream) {
    PartialMessage *message = upstream->partial;
    upstream->partial = NULL;
    upstream->partial_bytes = 0;
    if (message == NULL || --message->references > 0)
        return;
    if ((*message->link = message->next) != NULL)
        message->next->link = message->link;
    buffer_free(&message->bytes);
    free(message);
}

size_t partial_message_memory(const Upstream *upstream) {
    const PartialMessage *message = upstream->partial;
    return message != NULL ? buffer_size(&message->bytes) / message->references : 0;
}
