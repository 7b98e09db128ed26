/* How a client's next command waits, at a router (zone_reads.c) and at a replica (replica_reads.c). */

#pragma once

#include "front.h"

/* Return the offset of the client's next command, counting all bytes that the client has ever sent. */
static inline uint64_t input_offset(const Client *client) {
    return client->record.bytes_in - buffer_size(&client->input);
}

/* Record that the client's next command has been delayed since `since_us`, unless that is recorded. */
static inline void note_delay(Client *client, int64_t since_us) {
    if (client->zone.delayed_at != input_offset(client) + 1) {
        client->zone.delayed_at = input_offset(client) + 1;
        client->zone.delayed_since_us = since_us;
    }
}

/* Let the client's next command wait in the queue `waiting`. */
static inline void wait_in_queue(Buffer *waiting, Client *client) {
    if (!client->zone.is_queued)
        buffer_append(waiting, &client->id, sizeof client->id);
    client->zone.is_waiting = client->zone.is_queued = true;
}

/* Empty the queue `waiting`, and let its clients try their next commands again. */
static inline void wake_waiting(Front *front, Buffer *waiting) {
    for (Client *client; (client = client_next(front, waiting)) != NULL;) {
        client->zone.is_queued = false;
        client_has_events(front, client);
    }
}
