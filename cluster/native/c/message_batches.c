/* Releases a subscriber's messages at a primary, in batches whose position is committed. The C counterpart of
   cluster/node/messages/committed_lane.py, which explains the rules.

   Python hands a subscription upstream off while only messages are expected on it. All bytes stay in
   `lane.received` until their batch is sent. So at anything unusual, C can return the upstream, and Python
   reads those bytes as if it had sent ROLE itself. */

#include <inttypes.h>
#include <stdio.h>

#include "forward.h"

static const char ROLE[] = "*1\r\n$4\r\nROLE\r\n", IS_PRIMARY[] = "*3\r\n$6\r\nmaster\r\n:";

enum { NUMBERS_BYTES_MAX = 3 * 21 + 1 }; /* of the three numbers in a position, each after a colon */

bool batches_hand_off(Front *front, Upstream *upstream, const BatchHandoff *handoff) {
    Lane *lane = &upstream->lane;
    size_t unread_size = buffer_size(&upstream->for_python);
    if (upstream->has_ended || lane->received_before - unread_size != handoff->handled_bytes)
        return false;
    if (handoff->messages.size + unread_size > 0) {
        Buffer received = {0};
        append_slice(&received, handoff->messages);
        append_slice(&received, buffer_slice(&upstream->for_python));
        append_slice(&received, buffer_slice(&lane->received));
        buffer_free(&upstream->for_python);
        buffer_free(&lane->received);
        lane->received = received;
        lane->received_before -= unread_size;
        lane->scan = (ReplyScan){0};
        upstream->awaits_python &= unread_size == 0;
        client_has_events(front, upstream->client);
    }
    upstream->delivery = DELIVERY_COMMITTED;
    upstream->batch = (MessageBatch){.offset = handoff->offset};
    upstream->protocol = handoff->protocol;
    upstream->is_for_forwarder = handoff->is_for_forwarder;
    pubsub_set_position(upstream, handoff->position);
    return true;
}

void batches_return(Front *front, Upstream *upstream) {
    if (upstream->delivery == DELIVERY_COMMITTED) {
        upstream->lane.scan = (ReplyScan){0};
        client_has_events(front, upstream->client);
    }
    upstream->delivery = DELIVERY_PYTHON;
}

void batches_refresh(Front *front, Upstream *upstream, uint64_t offset) {
    MessageBatch *batch = &upstream->batch;
    if (upstream->delivery == DELIVERY_COMMITTED && batch->state == MESSAGES_NONE && batch->offset < offset) {
        batch->is_wanted = true;
        client_has_events(front, upstream->client);
    }
}

/* End the batch at the reply to ROLE, which has `size` bytes, and let the batch wait for its commit. */
static void on_role(Front *front, Upstream *upstream, const char *reply, size_t size) {
    MessageBatch *batch = &upstream->batch;
    batch->state = MESSAGES_UNCOMMITTED;
    batch->messages_size = batch->scanned;
    batch->role_size = size;
    batch->offset = strtoull(reply + strlen(IS_PRIMARY), NULL, 10); /* CRLF ends the digits */
    if (batch->offset > front->boundary)
        front->boundary = batch->offset;
    ledger_on_boundary(&front->ledger, batch->offset);
    buffer_append(&front->upstreams.uncommitted, &upstream->id, sizeof upstream->id);
}

/* Scan the new replies. Returns false at one that is neither a message nor the primary's offset. */
static bool scan_replies(Front *front, Upstream *upstream) {
    MessageBatch *batch = &upstream->batch;
    for (Lane *lane = &upstream->lane;;) {
        Slice reply = {buffer_start(&lane->received) + batch->scanned, 0};
        size_t available = buffer_size(&lane->received) - batch->scanned;
        if ((reply.size = (size_t)reply_length(&lane->scan, reply.data, available)) == INCOMPLETE)
            return true;
        if (batch->state == MESSAGES_REQUESTED && starts_with(reply, IS_PRIMARY))
            on_role(front, upstream, reply.data, reply.size);
        else if (!pubsub_is_message(reply))
            return false;
        batch->scanned += reply.size;
    }
}

void batches_release(Front *front, const CommittedEntry *committed) {
    for (Buffer *ids = &front->upstreams.uncommitted; buffer_size(ids) > 0;
         buffer_take(ids, sizeof(uint64_t))) {
        Upstream *upstream = upstream_find(front, *(uint64_t *)buffer_start(ids));
        if (upstream == NULL || upstream->delivery != DELIVERY_COMMITTED ||
            upstream->batch.state != MESSAGES_UNCOMMITTED)
            continue;
        if (committed == NULL) {
            batches_return(front, upstream);
        } else if (upstream->batch.offset <= committed->end) {
            upstream->batch.state = MESSAGES_COMMITTED;
            upstream->batch.entry = *committed;
            client_has_events(front, upstream->client);
        } else {
            return;
        }
    }
}

/* Replace the numbers after the shard's name in the position (cluster/node/messages/service.py). */
static void advance_position(Upstream *upstream) {
    Buffer *position = &upstream->position;
    const MessageBatch *batch = &upstream->batch;
    const char *numbers = memchr(buffer_start(position), ':', buffer_size(position));
    INVARIANT(numbers != NULL, "a position starts with a shard");
    position->end = (size_t)(numbers - position->data);
    int size =
        snprintf(buffer_reserve(position, NUMBERS_BYTES_MAX), NUMBERS_BYTES_MAX,
                 ":%" PRIu64 ":%" PRIu64 ":%" PRIu64, batch->entry.index, batch->entry.term, batch->offset);
    buffer_added(position, (size_t)size);
}

/* Turn the push messages in the `size` bytes at `messages` into the arrays of RESP2. */
static void convert_to_resp2(char *messages, size_t size) {
    for (size_t at = 0; at < size; at += (size_t)reply_length(&(ReplyScan){0}, messages + at, size - at))
        messages[at] = '*';
}

/* Send the client's output, and then `messages` in a form that the forwarder's other subscribers can share.
   Returns false if `messages` must be appended to the output instead. */
static bool maybe_share(Client *client, Slice messages) {
    Stream *stream = client->wire.stream;
    if (stream == NULL || client->lost)
        return false;
    size_t before = buffer_size(&client->out);
    stream_write(stream, &client->out); /* the data thread notices the stream's end at its next write */
    bool is_shared = buffer_size(&client->out) == 0 && stream_write_shared(stream, messages);
    client->record.bytes_out += before - buffer_size(&client->out) + (is_shared ? messages.size : 0);
    return is_shared;
}

/* Send a forwarder the batch with `messages`, which CRLF must follow
 * (cluster/front/forwarding/message_batches.py). */
static void send_to_forwarder(Front *front, const Upstream *upstream, Slice messages) {
    Client *client = upstream->client;
    append_header(&client->out, '*', messages.size > 0 ? 3 : 2);
    append_bulk(&client->out, (Slice){BATCH_NAME, strlen(BATCH_NAME)});
    append_bulk(&client->out, buffer_slice(&upstream->position));
    if (messages.size > 0) {
        append_header(&client->out, '$', messages.size);
        if (maybe_share(client, messages))
            append_text(&client->out, "\r\n");
        else
            pubsub_append(front, client, (Slice){messages.data, messages.size + 2});
    }
    client_has_events(front, client);
}

static void send_batch(Front *front, Upstream *upstream) {
    MessageBatch *batch = &upstream->batch;
    Buffer *received = &upstream->lane.received;
    Slice messages = {buffer_start(received), batch->messages_size};
    advance_position(upstream);
    memcpy(buffer_start(received) + messages.size, "\r\n", 2); /* replaces the start of the reply to ROLE */
    if (upstream->protocol == 2)
        convert_to_resp2(buffer_start(received), messages.size);
    if (upstream->is_for_forwarder)
        send_to_forwarder(front, upstream, messages);
    else
        pubsub_send(front, upstream->client, messages);
    buffer_take(received, messages.size + batch->role_size);
    batch->scanned -= messages.size + batch->role_size;
    batch->state = MESSAGES_NONE;
    message_reads_release(front, upstream);
}

bool batches_deliver(Front *front, Upstream *upstream) {
    MessageBatch *batch = &upstream->batch;
    if (upstream->has_ended || !scan_replies(front, upstream) ||
        (batch->state == MESSAGES_COMMITTED && !pubsub_may_send(upstream->client))) {
        batches_return(front, upstream);
        return true;
    }
    if (batch->state == MESSAGES_COMMITTED && pubsub_awaits_replies(upstream->client))
        return false;
    if (batch->state == MESSAGES_COMMITTED)
        send_batch(front, upstream);
    if (batch->state == MESSAGES_NONE && (batch->scanned > 0 || batch->is_wanted)) {
        batch->state = MESSAGES_REQUESTED;
        batch->is_wanted = false;
        upstream_send(front, upstream, ROLE, strlen(ROLE));
    }
    return true;
}
