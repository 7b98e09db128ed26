/* Matches the engine's replies on a lane to the queued commands, and stamps them with the offset that ROLE reports. */

#include "forward.h"

static const char IS_PRIMARY[] = "*3\r\n$6\r\nmaster\r\n:";

static Slice final_text(const Lane *lane, const Reply *reply) {
    return (Slice){lane_text(lane, reply->position) + reply->skipped_size, reply->size - reply->skipped_size};
}

/* Return whether the engine refused the command, for example during a long script, so that the reply shows no data. */
static bool shows_nothing(const Lane *lane, const Reply *reply) {
    static const char BUSY[] = "-BUSY ", RUNS[] = " is busy running a ";
    static const char ABORTED[] = "-EXECABORT Transaction discarded ";
    if (reply->is_discarded)
        return false;
    Slice text = final_text(lane, reply);
    if (reply->kind == REPLY_EXEC && text.size >= sizeof ABORTED && memcmp(text.data, ABORTED, sizeof ABORTED - 1) == 0)
        return true;
    if (text.size < sizeof BUSY || memcmp(text.data, BUSY, sizeof BUSY - 1) != 0)
        return false;
    const char *after = memchr(text.data + sizeof BUSY - 1, ' ', text.size - sizeof BUSY + 1);
    return after != NULL && (size_t)(text.data + text.size - after) >= sizeof RUNS &&
           memcmp(after, RUNS, sizeof RUNS - 1) == 0;
}

static void note_slow_command(Front *front, const ClientRecord *sender, Slice command) {
    Slice name = sender->fields[FIELD_NAME];
    Buffer shortened = {0};
    if (command.size > SLOW_BYTES_MAX) {
        append_shortened(&shortened, command);
        command = buffer_slice(&shortened);
    }
    append_header(&front->slow, '*', 3);
    append_bulk(&front->slow, command);
    append_bulk(&front->slow, sender->address);
    append_bulk(&front->slow, (Slice){name.data, name.size < SLOW_BYTES_MAX ? name.size : SLOW_BYTES_MAX});
    buffer_free(&shortened);
}

/* Add the client commands since the previous ROLE to `slow`, if they took long. */
static void note_if_slow(Front *front, Lane *lane, int64_t now_us) {
    const Replies *replies = &lane->replies;
    uint64_t number = replies->stamped > lane->last_batch_first ? replies->stamped : lane->last_batch_first;
    if (lane->is_working && now_us - lane->works_since_us >= front->policy.slow_us)
        lane->slow_until = replies->sent;
    lane->works_since_us = now_us;
    for (; number < lane->slow_until && number < replies->answered && buffer_size(&front->slow) < SLOW_BYTES_MAX; number++) {
        const Reply *reply = reply_at(lane, number);
        if (reply->is_done || reply->client->gone)
            continue;
        Slice command = {buffer_start(&lane->last_batch.commands) + reply->command_start, reply->command_size};
        note_slow_command(front, &reply->client->record, command);
    }
}

void reply_executed(Front *front, Reply *reply) {
    front->writes_executed += reply->delays_entry;
    reply->delays_entry = false;
}

/* Pass the answered replies to the gate with `offset`. If the engine reported none, stop at the first reply that needs
   one, or that follows an invalidation. */
static void stamp_replies(Front *front, Lane *lane, uint64_t offset, bool has_offset, int64_t now_us) {
    Replies *replies = &lane->replies;
    note_if_slow(front, lane, now_us);
    front->stamps++;
    replies->kept_bytes = has_offset ? 0 : replies->kept_bytes;
    for (; replies->stamped < replies->answered; replies->stamped++) {
        Reply *reply = reply_at(lane, replies->stamped);
        bool is_wanted = !reply->is_done || (reply->progress != PROGRESS_NONE && !reply->is_damaged);
        if (!has_offset && is_wanted && !shows_nothing(lane, reply))
            break;
        if (!has_offset && lane_has_pushes_before(lane, replies->stamped))
            break;
        reply->offset = offset;
        reply->stamp = front->stamps;
        reply->stamped_us = now_us;
        reply_executed(front, reply);
        /* A script may itself have returned BUSY after a write, and must then not be sent again. */
        if (has_offset || (is_wanted && reply->runs_script && reply->kind != REPLY_EXEC))
            reply_finish_recorded(front, lane, reply);
        else if (!is_wanted)
            reply_finish_in_doubt(front, reply);
        else
            reply_finish_unrecorded(front, reply);
    }
    lane_enqueue(&front->at_gate, lane, &lane->is_at_gate);
}

/* Handle the reply to ROLE, whose offset covers all earlier commands of the lane. */
static void on_role(Front *front, Lane *lane, Reply *role, int64_t now_us) {
    const char *text = lane_text(lane, role->position);
    size_t head = sizeof IS_PRIMARY - 1;
    bool has_offset = role->size > head && memcmp(text, IS_PRIMARY, head) == 0;
    /* The reply is complete, so CRLF ends the digits. */
    uint64_t offset = has_offset ? strtoull(text + head, NULL, 10) : 0;
    role->is_done = true;
    if (!lane->is_gated) {
        replica_reads_on_role(front, (Slice){text, role->size});
        return;
    }
    if (offset > front->boundary)
        front->boundary = offset;
    if (offset > lane->offset_before)
        lane->offset_before = offset;
    ledger_on_boundary(&front->ledger, offset);
    front->role_refused = front->role_refused || !has_offset;
    stamp_replies(front, lane, offset, has_offset, now_us);
}

/* Restore the client's script digests in an error reply, or in the errors among the elements of EXEC's reply. */
static void restore_digests_in(Lane *lane, const Reply *reply) {
    Slice pairs = {buffer_start(&lane->last_batch.digests) + reply->digests_start, reply->digests_size};
    char *at = lane_text(lane, reply->position) + reply->skipped_size, *end = lane_text(lane, lane->scanned);
    if (reply->kind == REPLY_EXEC && *at == '*')
        at = (char *)memchr(at, '\n', (size_t)(end - at)) + 1;
    else if (*at != '-')
        return;
    for (size_t size; at < end; at += size) {
        size = (size_t)reply_length(&(ReplyScan){0}, at, (size_t)(end - at));
        if (*at == '-')
            restore_digests(at, size, pairs);
    }
}

/* Handle a reply to the lane's greeting. After a refusal, commands would run as another user or in another database,
   so they get that error instead. */
static void on_greeting_reply(Front *front, Lane *lane, Slice text) {
    if (text.data[0] == '-') {
        lane_refuse_gathered(front, lane, text);
        lane_close(front, lane, NULL);
        return;
    }
    if (text.data[0] == ':')
        lane->engine_client = strtoll(text.data + 1, NULL, 10);
    lane->received_before += text.size;
    buffer_take(&lane->received, text.size);
    if (--lane->greeting_replies == 0)
        lane_greeted(front, lane);
}

/* Handle the engine's next reply, which has `size` bytes and ends at `lane->scanned`. */
static void on_reply(Front *front, Lane *lane, size_t size, int64_t now_us) {
    Reply *reply = reply_at(lane, lane->replies.answered);
    reply->size += size;
    if (reply->skipped > 0) {
        reply->skipped--;
        reply->skipped_size += size;
        return;
    }
    reply->position = lane->scanned - reply->size;
    reply->begin = lane->offset_before;
    lane->replies.answered++;
    if (reply->kind == REPLY_ROLE)
        on_role(front, lane, reply, now_us);
    else if (reply->is_done && (reply->kind == REPLY_ATTEMPT || reply->kind == REPLY_BLOCKING))
        reply->is_damaged = true;
    else if (reply->kind == REPLY_ATTEMPT || reply->kind == REPLY_BLOCKING)
        blocking_on_reply(front, lane, reply, now_us);
    else if (reply->digests_size > 0 && !reply->is_discarded)
        restore_digests_in(lane, reply);
}

/* Drop the scanned part of the next reply, of which `size` bytes are in the lane and whose client has gone. A numbered
   command keeps what its record needs. Returns the number of dropped bytes. */
static size_t discard_unneeded(const Front *front, Lane *lane, size_t size, bool is_complete) {
    Replies *replies = &lane->replies;
    Reply *reply = reply_at(lane, replies->answered);
    char *text = lane_text(lane, lane->scanned);
    size_t scanned = is_complete ? size : lane->scan.position, budget = 8 * front->memory_limits.spare_bytes;
    bool is_recorded = reply->progress != PROGRESS_NONE && !reply->is_discarded;
    if (is_recorded && ledger_can_record(size, replies->kept_bytes + buffer_size(&front->ledger.records), reply->writes * budget)) {
        replies->kept_bytes += is_complete ? size : 0;
        return 0;
    }
    if (scanned == 0)
        return 0;
    if (is_recorded && *text == '-') { /* it is one line, so it is complete */
        scanned -= SHORT_REPLY_BYTES;
        memmove(text + scanned, text, SHORT_REPLY_BYTES - 2);
    } else {
        reply->is_discarded = true;
    }
    lane_discard(lane, scanned);
    lane->scan.position = 0;
    return scanned;
}

void lane_on_replies(Front *front, Lane *lane, int64_t now_us) {
    Replies *replies = &lane->replies;
    uint64_t end = lane->received_before + buffer_size(&lane->received);
    while (lane->scanned < end && lane->state != LANE_CLOSED) {
        if (lane->has_settings && *lane_text(lane, lane->scanned) == '>') {
            size_t held = lane_hold_pushes(front, lane, (size_t)(end - lane->scanned));
            if (held == 0)
                break;
            end -= held;
            continue;
        }
        if (lane->state != LANE_GREETING && replies->answered == replies->sent) {
            lane_fail(front, lane); /* an unexpected reply: the order is lost */
            return;
        }
        if (lane->state != LANE_GREETING)
            reply_wake(front, reply_at(lane, replies->answered));
        const char *text = lane_text(lane, lane->scanned);
        size_t size = (size_t)reply_length(&lane->scan, text, (size_t)(end - lane->scanned));
        bool is_complete = size != INCOMPLETE;
        size_t arrived = is_complete ? size : (size_t)(end - lane->scanned);
        if (arrived >= LARGE_REPLY_BYTES && lane->state != LANE_GREETING &&
            !reply_charge(front, reply_at(lane, replies->answered), arrived)) {
            size_t discarded = discard_unneeded(front, lane, arrived, is_complete);
            end -= discarded;
            size = arrived - discarded;
        }
        if (!is_complete)
            break;
        lane->scanned += size;
        if (lane->state == LANE_GREETING)
            on_greeting_reply(front, lane, (Slice){text, size});
        else
            on_reply(front, lane, size, now_us);
    }
    if (lane->state == LANE_CLOSED)
        return;
    if (!lane->is_gated && replies->stamped < replies->answered)
        stamp_replies(front, lane, 0, true, now_us);
    if (replies->answered == replies->sent) {
        lane_set_working(front, lane, false);
        lane->idle_from_batch = front->order.batches_flushed + 1;
        if (lane->batch_number > front->order.batch_answered)
            front->order.batch_answered = lane->batch_number;
        if (replies->queued > replies->sent)
            lane_enqueue(&front->to_flush, lane, &lane->must_flush);
    }
    lane_count_bytes(front, lane);
}
