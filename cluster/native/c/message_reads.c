/* Limits how many copies of large messages a node reads from its engine at once.

   The engine writes a message to each subscriber's connection, and only a complete message can be delivered.
   Reading all connections evenly would fill the memory with incomplete copies, which no pause can free. So an
   upstream needs a reservation to read more than a little, and keeps it until it passes messages on. A
   reservation never waits for a subscriber to read, so slow subscribers do not delay the others. */

#include "forward.h"

enum { UNRESERVED_BYTES_MAX = 16 << 10, RESERVED_READ_BYTES = 128 << 10 };

static bool reads_from_engine(const Front *front, const Upstream *upstream) {
    return upstream->kind == UPSTREAM_SUBSCRIPTIONS && !is_forwarder(front);
}

/* Return how much the upstream will hold when its incomplete string has arrived, or after one more read. */
static size_t expected_bytes(const Upstream *upstream) {
    const Lane *lane = &upstream->lane;
    Slice held = buffer_slice(&lane->received);
    size_t at =
        lane->scan.position + (upstream->delivery == DELIVERY_COMMITTED ? upstream->batch.scanned : 0);
    bool has_length = at < held.size && held.data[at] == '$' && memchr(held.data + at, '\r', held.size - at);
    size_t end = has_length ? at + strtoul(held.data + at + 1, NULL, 10) : 0;
    return end > held.size ? end : held.size + UNRESERVED_BYTES_MAX;
}

static void reserve(Front *front, Upstream *upstream) {
    message_reads_release(front, upstream);
    upstream->reserved_bytes = expected_bytes(upstream);
    front->upstreams.reserved_bytes += upstream->reserved_bytes;
}

void message_reads_release(Front *front, Upstream *upstream) {
    front->upstreams.reserved_bytes -= upstream->reserved_bytes;
    upstream->reserved_bytes = 0;
}

static bool has_room(const Front *front) {
    return front->upstreams.reserved_bytes <= front->memory_limits.spare_bytes;
}

bool message_reads_maybe_wait(Front *front, Upstream *upstream) {
    Buffer *queue = &front->upstreams.unreserved;
    if (!reads_from_engine(front, upstream) || buffer_size(&upstream->lane.received) < UNRESERVED_BYTES_MAX)
        return false;
    if (upstream->reserved_bytes > 0 || (has_room(front) && buffer_size(queue) == 0)) {
        reserve(front, upstream);
        return false;
    }
    if (!upstream->awaits_reservation)
        buffer_append(queue, &upstream->id, sizeof upstream->id);
    return upstream->awaits_reservation = true;
}

size_t message_reads_size(const Front *front, const Upstream *upstream, size_t usual_size) {
    if (!reads_from_engine(front, upstream) || usual_size < UNRESERVED_BYTES_MAX)
        return usual_size;
    return upstream->reserved_bytes > 0 ? RESERVED_READ_BYTES : UNRESERVED_BYTES_MAX;
}

bool message_reads_can_continue(const Front *front) {
    return buffer_size(&front->upstreams.unreserved) > 0 && has_room(front);
}

Upstream *message_reads_admit_next(Front *front) {
    Upstream *upstream = has_room(front) ? upstream_next(front, &front->upstreams.unreserved) : NULL;
    if (upstream == NULL)
        return NULL;
    upstream->awaits_reservation = false;
    if (buffer_size(&upstream->lane.received) >= UNRESERVED_BYTES_MAX) /* or else it may stay idle */
        reserve(front, upstream);
    return upstream;
}
