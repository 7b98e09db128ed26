/* Gathers a lane's commands into batches, with ROLE wherever the replication offset is needed. */

#include "front.h"

static const char ROLE[] = "*1\r\n$4\r\nROLE\r\n";

/* Add commands to the next batch, and queue the record for their reply. */
static void gather(Front *front, Lane *lane, Reply *reply, Slice commands, Slice digests) {
    reply->number = ++front->submitted;
    reply->command_start = buffer_size(&lane->gathered.commands);
    reply->command_size = commands.size;
    reply->digests_start = buffer_size(&lane->gathered.digests);
    reply->digests_size = digests.size;
    buffer_append(&lane->replies.queue, reply, sizeof *reply);
    append_slice(&lane->gathered.commands, commands);
    append_slice(&lane->gathered.digests, digests);
    lane->replies.queued++;
    front->pending++;
    lane_enqueue(&front->to_flush, lane, &lane->must_flush);
}

void lane_gather_role(Front *front, Lane *lane) {
    gather(front, lane, &(Reply){.kind = REPLY_ROLE}, (Slice){ROLE, sizeof ROLE - 1}, (Slice){"", 0});
}

static void add_role(Front *front, Lane *lane) {
    if (lane->is_gated)
        lane_gather_role(front, lane);
    lane->commands_since_role = 0;
    lane->bytes_since_role = 0;
    lane->has_script_since_role = false;
}

void lane_submit(Front *front, Lane *lane, Reply *reply, Slice commands, Slice digests) {
    Client *client = reply->client;
    /* The effects of a script or transaction are checked afterwards, so separate them from earlier commands'. */
    if (reply->runs_script || reply->kind == REPLY_EXEC) {
        if (lane->commands_since_role > 0 && !lane->has_script_since_role)
            add_role(front, lane);
        lane->has_script_since_role = true;
    }
    reply->sequence = client->answered + client->inflight;
    reply->id = client->id_of_command;
    /* A reply stays in the lane until the next ROLE is answered, so large ones count like large commands. */
    lane->bytes_since_role += reply->writes ? 0 : client_expected_reply_bytes(client);
    lane->has_unsent_numbered |= reply->id.number > 0;
    reply->delays_entry = reply->writes && reply->kind != REPLY_BLOCKING;
    gather(front, lane, reply, commands, digests);
    client->inflight++;
    client->lane = lane;
    front->writes_submitted += reply->delays_entry;
    front->scripts_pending += reply->runs_script;
    lane->idle_sweeps = 0;
    lane->bytes_since_role += commands.size;
    if (++lane->commands_since_role >= buffer_limits.batch_commands_max || lane->bytes_since_role > BATCH_BYTES_MAX)
        add_role(front, lane); /* adds a boundary, because a log entry can end only at one */
    lane_count_bytes(front, lane);
}

void lane_set_working(Front *front, Lane *lane, bool is_working) {
    front->working_count += (uint32_t)is_working - lane->is_working;
    lane->is_working = is_working;
}

/* Move the gathered commands to `out`. */
static void flush_batch(Front *front, Lane *lane, int64_t now_us) {
    Replies *replies = &lane->replies;
    if (lane->commands_since_role > 0)
        add_role(front, lane);
    Batch batch = lane->gathered; /* kept without a copy: the next batch takes the place of the last one */
    append_slice(&lane->out, buffer_slice(&batch.commands));
    lane->gathered = lane->last_batch;
    lane->last_batch = batch;
    buffer_clear(&lane->gathered.commands);
    buffer_clear(&lane->gathered.digests);
    lane->last_batch_first = replies->sent;
    lane->batch_number = ++front->order.batches_flushed;
    replies->sent = replies->queued;
    lane->works_since_us = now_us;
    lane->offset_before = front->boundary > front->uncommitted.tapped ? front->boundary : front->uncommitted.tapped;
    lane_set_working(front, lane, lane->owner == NULL || !lane->owner->blocking.waits);
    lane_count_bytes(front, lane);
}

static void update_silence(Front *front) {
    Lane **shared = (Lane **)buffer_start(&front->shared);
    int64_t since_us = 0;
    for (size_t i = 0; i < buffer_size(&front->shared) / sizeof *shared; i++)
        if (shared[i]->is_working && (since_us == 0 || shared[i]->works_since_us < since_us))
            since_us = shared[i]->works_since_us;
    front->silent_since_us = since_us;
}

Lane *front_flush(Front *front, int64_t now_us) {
    front_release_held_lanes(front);
    for (Lane *lane; (lane = lane_next(front, &front->to_flush)) != NULL;) {
        const Replies *replies = &lane->replies;
        if (lane->state == LANE_READY && replies->answered == replies->sent && replies->queued > replies->sent &&
            lane_may_start_numbered(front, lane))
            flush_batch(front, lane, now_us);
        lane->must_flush = false;
        if (lane->state != LANE_WANTED && buffer_size(&lane->out) > 0 && !front->broken && !lane->has_failed)
            return lane;
    }
    update_silence(front);
    return NULL;
}

void lane_ask_role(Front *front, Lane *lane) {
    if (lane_is_idle(lane))
        add_role(front, lane);
}

void front_ask_role(Front *front) {
    if (front->route == ROUTE_PRIMARY)
        lane_ask_role(front, shared_lane(front, (Slice){"", 0}));
}

void front_retry_role(Front *front) {
    Lane **lanes = (Lane **)buffer_start(&front->lanes);
    front->role_refused = false;
    for (size_t i = 0; i < buffer_size(&front->lanes) / sizeof *lanes; i++)
        if (lanes[i] != NULL && lane_is_idle(lanes[i]) && lanes[i]->replies.stamped < lanes[i]->replies.answered)
            add_role(front, lanes[i]);
}

/* Return whether a client waits for this reply, and for no earlier one. */
static bool is_next_for_client(const Reply *reply) {
    return reply->client != NULL && !reply->is_done && reply->sequence == reply->client->answered;
}

void lane_refuse_gathered(Front *front, Lane *lane, Slice error) {
    Replies *replies = &lane->replies;
    Buffer *commands = &lane->gathered.commands;
    uint64_t kept = replies->sent;
    size_t kept_size = 0;
    for (uint64_t number = replies->sent; number < replies->queued; number++) {
        Reply *reply = reply_at(lane, number);
        if (is_next_for_client(reply)) {
            reply_refuse(front, reply, error);
            reply_forget(front, reply);
            continue;
        }
        memmove(buffer_start(commands) + kept_size, buffer_start(commands) + reply->command_start, reply->command_size);
        reply->command_start = kept_size;
        kept_size += reply->command_size;
        *reply_at(lane, kept++) = *reply;
    }
    commands->end = commands->begin + kept_size;
    replies->queue.end -= (size_t)(replies->queued - kept) * sizeof(Reply);
    replies->queued = kept;
    lane_count_bytes(front, lane);
}

static void refuse_sent_reads(Front *front, Lane *lane, Slice error) {
    for (uint64_t number = lane->replies.answered; number < lane->replies.sent; number++) {
        Reply *reply = reply_at(lane, number);
        if (reply->key != 0 && reply->id.number == 0 && is_next_for_client(reply))
            reply_refuse(front, reply, error);
    }
}

void front_refuse_sent_reads(Front *front, Slice error, int64_t sent_until_us) {
    Lane **shared = (Lane **)buffer_start(&front->shared);
    for (size_t i = 0; i < buffer_size(&front->shared) / sizeof *shared; i++)
        if (shared[i]->is_working && shared[i]->works_since_us <= sent_until_us)
            refuse_sent_reads(front, shared[i], error);
}

void front_refuse_gathered(Front *front, Slice error) {
    Lane **shared = (Lane **)buffer_start(&front->shared);
    order_on_outage(front);
    for (size_t i = 0; i < buffer_size(&front->shared) / sizeof *shared; i++)
        if (shared[i]->is_working || shared[i]->is_held)
            lane_refuse_gathered(front, shared[i], error);
}
