/* The table of lanes: which lane a client uses, and how lanes are opened and closed. */

#include "forward.h"

static Lane **lanes_in(const Buffer *buffer) { return (Lane **)buffer_start(buffer); }
static size_t count_in(const Buffer *buffer) { return buffer_size(buffer) / sizeof(Lane *); }

Lane *lane_find(const Front *front, uint64_t id) {
    uint32_t place = (uint32_t)id;
    Lane *lane = place < count_in(&front->lanes) ? lanes_in(&front->lanes)[place] : NULL;
    return lane != NULL && lane->id == id ? lane : NULL;
}

Lane *lane_next(const Front *front, Buffer *ids) {
    Lane *lane = NULL;
    for (; lane == NULL && buffer_size(ids) > 0; buffer_take(ids, sizeof(uint64_t)))
        lane = lane_find(front, *(uint64_t *)buffer_start(ids));
    return lane;
}

void lane_enqueue(Buffer *ids, const Lane *lane, bool *is_queued) {
    if (!*is_queued)
        buffer_append(ids, &lane->id, sizeof lane->id);
    *is_queued = true;
}

void lane_count_bytes(Front *front, Lane *lane) {
    size_t gathered = lane->state == LANE_CLOSED ? 0 : buffer_size(&lane->gathered.commands);
    size_t received = lane->state == LANE_CLOSED ? 0 : buffer_size(&lane->received);
    size_t parked = lane->is_parked ? received : 0;
    front->parked_bytes += parked - lane->counted_parked;
    lane->counted_parked = parked;
    front->gathered_bytes += gathered - lane->counted_gathered;
    front->received_bytes += received - lane->counted_received;
    lane->counted_gathered = gathered;
    lane->counted_received = received;
}

/* -- opening --------------------------------------------------------------------------------------------- */

/* Give the lane its id and its place in the table. */
static void add_to_table(Front *front, Lane *lane) {
    uint32_t place = (uint32_t)count_in(&front->lanes);
    if (buffer_size(&front->free_places) > 0) {
        memcpy(&place, buffer_start(&front->free_places), sizeof place);
        buffer_take(&front->free_places, sizeof place);
        lanes_in(&front->lanes)[place] = lane;
    } else {
        buffer_append(&front->lanes, &lane, sizeof lane);
    }
    front->lanes_opened = front->lanes_opened % INT32_MAX + 1;
    lane->id = (uint64_t)front->lanes_opened << 32 | place;
}

static int count_commands(Slice commands) {
    int total = 0, count;
    for (long size; (size = command_length(commands.data, commands.size, NULL, 0, &count)) > 0; total++)
        commands = (Slice){commands.data + size, commands.size - (size_t)size};
    return total;
}

/* Create a lane without a connection. `owner` is NULL for a shared lane. */
static Lane *create_lane(Front *front, Slice greeting, Client *owner) {
    Lane *lane = allocate_zeroed(sizeof *lane);
    add_to_table(front, lane);
    lane->wire.socket = -1;
    lane->is_gated = front->route == ROUTE_PRIMARY;
    lane->is_dedicated = owner != NULL;
    lane->owner = owner;
    append_slice(&lane->greeting, greeting);
    return lane;
}

/* Create a lane, and ask Python for its connection. */
static Lane *open_lane(Front *front, Slice greeting, Client *owner) {
    Lane *lane = create_lane(front, greeting, owner);
    if (lane->is_dedicated) /* first, because the client's user may lack the permission */
        append_text(&lane->out, "*2\r\n$6\r\nCLIENT\r\n$2\r\nID\r\n");
    append_slice(&lane->out, greeting);
    lane->greeting_replies = count_commands(buffer_slice(&lane->out));
    buffer_append(&front->wanted, &lane->id, sizeof lane->id);
    if (!lane->is_dedicated)
        buffer_append(&front->shared, &lane, sizeof lane);
    return lane;
}

/* Return whether new clients should avoid the lane, because it is a bulk lane that is receiving huge replies. */
static bool is_congested(const Front *front, const Lane *lane) {
    return lane->is_bulk && buffer_size(&lane->received) > CONGESTED_BYTES && count_in(&front->shared) < SHARED_LANES_MAX;
}

Lane *shared_lane_of_kind(Front *front, Slice greeting, bool is_bulk) {
    for (size_t i = 0; i < count_in(&front->shared); i++) {
        Lane *lane = lanes_in(&front->shared)[i];
        Slice its = buffer_slice(&lane->greeting);
        if (is_congested(front, lane))
            continue;
        if (lane->is_bulk == is_bulk && its.size == greeting.size && memcmp(its.data, greeting.data, its.size) == 0)
            return lane;
    }
    Lane *lane = open_lane(front, greeting, NULL);
    lane->is_bulk = is_bulk;
    return lane;
}

Lane *shared_lane(Front *front, Slice greeting) { return shared_lane_of_kind(front, greeting, false); }

Lane *dedicated_lane(Front *front, Client *client) {
    if (client->dedicated == NULL)
        client->dedicated = open_lane(front, buffer_slice(&client->greeting), client);
    return client->dedicated;
}

Lane *lane_with_settings(Front *front, Client *client) {
    INVARIANT(front->route == ROUTE_PRIMARY && client->inflight == 0, "only an idle client of a primary brings a lane");
    if (client->dedicated != NULL)
        lane_close(front, client->dedicated, NULL);
    client->dedicated = create_lane(front, buffer_slice(&client->greeting), client);
    client->has_settings = client->dedicated->has_settings = true;
    return client->dedicated;
}

Lane *usual_lane(Front *front, Client *client) {
    if (client->has_settings)
        return client->dedicated;
    if (client->inflight > 0)
        return client->lane;
    Lane *lane = lane_find(front, client->shared_lane);
    if (lane == NULL || lane->is_bulk != client->reads.is_bulk || is_congested(front, lane))
        lane = shared_lane_of_kind(front, buffer_slice(&client->greeting), client->reads.is_bulk);
    client->shared_lane = lane->id;
    return lane;
}

bool front_wants_lane(const Front *front) {
    return buffer_size(&front->wanted) > 0 && front->connecting_count < CONNECTING_MAX;
}

void lane_connected(Front *front, Lane *lane) {
    lane->state = LANE_GREETING;
    front->connecting_count++;
    front->dedicated_count += lane->is_dedicated;
    lane_enqueue(&front->to_flush, lane, &lane->must_flush);
    if (lane->greeting_replies == 0)
        lane_greeted(front, lane);
}

void lane_greeted(Front *front, Lane *lane) {
    lane->state = LANE_READY;
    front->connecting_count--;
    lane_enqueue(&front->to_flush, lane, &lane->must_flush);
}

/* -- closing --------------------------------------------------------------------------------------------- */

void lane_fail(Front *front, Lane *lane) {
    lane_enqueue(&front->failed, lane, &lane->has_failed);
    front->broken = front->broken || !lane->is_dedicated;
}

static void remove_from_table(Front *front, Lane *lane) {
    uint32_t place = (uint32_t)lane->id;
    Lane **shared = lanes_in(&front->shared);
    lanes_in(&front->lanes)[place] = NULL;
    buffer_append(&front->free_places, &place, sizeof place);
    front->dedicated_count -= lane->is_dedicated && lane->state != LANE_WANTED;
    for (size_t i = 0; !lane->is_dedicated && i < count_in(&front->shared); i++)
        if (shared[i] == lane) {
            shared[i] = shared[0];
            buffer_take(&front->shared, sizeof lane);
            break;
        }
}

static void remove_owner(Front *front, Lane *lane) {
    if (lane->owner != NULL) {
        if (lane->owner->has_settings && !lane->owner->gone)
            buffer_append(&front->settings_lost, &lane->owner->id, sizeof lane->owner->id);
        lane->owner->watch.is_lost = is_watching(lane->owner);
        lane->owner->dedicated = NULL;
        lane->owner = NULL;
    }
}

void lane_close(Front *front, Lane *lane, const LostReplies *lost) {
    Replies *replies = &lane->replies;
    lane_lose_replies(front, lane, NULL, lost);
    for (uint64_t number = replies->left; number < replies->queued; number++)
        reply_forget(front, reply_at(lane, number));
    remove_owner(front, lane);
    front->connecting_count -= lane->state == LANE_GREETING;
    remove_from_table(front, lane);
    lane->state = LANE_CLOSED;
    lane_set_working(front, lane, false);
    lane_count_bytes(front, lane);
    lane->next_closed = front->closed;
    front->closed = lane;
}

/* Return whether the lane has a script to check, or a write that the engine may not have read. If the lane were closed,
   later commands would no longer wait for that write. */
static bool must_outlast_client(const Lane *lane) {
    for (uint64_t number = lane->replies.answered; number < lane->replies.sent; number++)
        if (reply_at(lane, number)->writes && !lane->owner->blocking.waits)
            return true;
    for (uint64_t number = lane->replies.left; number < lane->replies.queued; number++)
        if (reply_at(lane, number)->runs_script)
            return true;
    return false;
}

void lane_abandon(Front *front, Lane *lane, const LostReplies *lost) {
    if (!must_outlast_client(lane)) {
        lane_close(front, lane, lost);
        return;
    }
    lane_lose_replies(front, lane, NULL, lost);
    remove_owner(front, lane);
}

Lane *front_next_closed(Front *front) {
    Lane *lane = front->closed;
    if (lane != NULL)
        front->closed = lane->next_closed;
    return lane;
}

void lane_free(Lane *lane) {
    Buffer *buffers[] = {&lane->greeting,           &lane->gathered.commands, &lane->gathered.digests,
                         &lane->last_batch.commands, &lane->last_batch.digests, &lane->out,
                         &lane->received,           &lane->replies.queue,      &lane->pushes};
    for (size_t i = 0; i < sizeof buffers / sizeof *buffers; i++)
        buffer_free(buffers[i]);
    free(lane);
}

void front_close_lanes(Front *front, const LostReplies *lost) {
    for (size_t i = 0; i < count_in(&front->lanes); i++)
        if (lanes_in(&front->lanes)[i] != NULL)
            lane_close(front, lanes_in(&front->lanes)[i], lost);
    Buffer *buffers[] = {&front->lanes,  &front->free_places, &front->shared,  &front->wanted,
                         &front->failed, &front->to_flush,    &front->at_gate, &front->slow,
                         &front->held,   &front->translated.commands,          &front->translated.digests};
    for (size_t i = 0; i < sizeof buffers / sizeof *buffers; i++)
        buffer_free(buffers[i]);
    buffer_free(&front->many_args);
    sharding_free_scratch(&front->shards);
    replica_reads_reset(front);
    front->route = ROUTE_NONE;
    front->broken = front->role_refused = false;
    front->lease_until_us = front->silent_since_us = 0;
}

bool lane_is_idle(const Lane *lane) { return lane->replies.answered == lane->replies.queued; }

void front_close_idle_lanes(Front *front, int sweeps_max) {
    for (size_t i = 0; i < count_in(&front->lanes); i++) {
        Lane *lane = lanes_in(&front->lanes)[i];
        if (lane == NULL || lane->replies.left < lane->replies.queued)
            continue;
        /* The shared lane without a greeting is the node's own. It is kept to detect the loss of the engine. */
        bool is_nodes_own = !lane->is_dedicated && !lane->is_bulk && buffer_size(&lane->greeting) == 0;
        bool is_needed = lane->owner != NULL ? is_watching(lane->owner) || lane->has_settings : is_nodes_own;
        if (!is_needed && ++lane->idle_sweeps > sweeps_max)
            lane_close(front, lane, NULL);
    }
}

bool front_has_settled(const Front *front, uint64_t submitted) {
    for (size_t i = 0; i < count_in(&front->lanes); i++) {
        const Lane *lane = lanes_in(&front->lanes)[i];
        if (lane == NULL || lane->replies.left == lane->replies.queued)
            continue;
        const Reply *oldest = reply_at(lane, lane->replies.left);
        int slot = oldest->kind == REPLY_BLOCKING ? lane->owner->blocking.slot : NO_SLOT;
        if (oldest->number <= submitted && !(slot != NO_SLOT && has_slot(front->served, slot)))
            return false;
    }
    return true;
}
