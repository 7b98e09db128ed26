/* Holds the push messages of CLIENT TRACKING on a client's dedicated lane, until the gate releases them.

   The C counterpart of `PushingLane` in cluster/front/lanes/lane.py. A message is sent to the client just
   before the reply that follows it on the lane, which may be the reply to ROLE. So it never overtakes the
   value that it invalidates, and the change that it reports is committed. */

#include "front.h"

/* The header of consecutive messages in `Lane.pushes`. */
typedef struct {
    uint64_t next_reply; /* the number of the reply that follows them */
    size_t size;
} Pushes;

static Pushes oldest_pushes(const Lane *lane) {
    Pushes pushes;
    memcpy(&pushes, buffer_start(&lane->pushes), sizeof pushes);
    return pushes;
}

size_t lane_hold_pushes(Front *front, Lane *lane, size_t available) {
    const char *text = lane_text(lane, lane->scanned);
    Pushes pushes = {.next_reply = lane->replies.answered};
    while (pushes.size < available && text[pushes.size] == '>') {
        long size = reply_length(&lane->scan, text + pushes.size, available - pushes.size);
        if (size == INCOMPLETE)
            break;
        pushes.size += (size_t)size;
    }
    if (pushes.size == 0)
        return 0;
    buffer_append(&lane->pushes, &pushes, sizeof pushes);
    buffer_append(&lane->pushes, text, pushes.size);
    lane_discard(lane, pushes.size);
    lane_ask_role(front, lane);
    return pushes.size;
}

bool lane_has_pushes_before(const Lane *lane, uint64_t reply_number) {
    return buffer_size(&lane->pushes) > 0 && oldest_pushes(lane).next_reply <= reply_number;
}

void lane_take_pushes(Lane *lane, uint64_t reply_number, Buffer *out) {
    while (lane_has_pushes_before(lane, reply_number)) {
        size_t size = oldest_pushes(lane).size;
        if (out != NULL)
            buffer_append(out, buffer_start(&lane->pushes) + sizeof(Pushes), size);
        buffer_take(&lane->pushes, sizeof(Pushes) + size);
    }
}

void lane_release_pushes(Front *front, Lane *lane) {
    Client *client = lane->owner;
    lane_take_pushes(lane, lane->replies.left, client == NULL || client->must_close ? NULL : &client->out);
    if (client != NULL)
        client_has_events(front, client);
}
