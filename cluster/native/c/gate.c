/* The reply gate for all lanes. The C counterpart of cluster/shard/gate.py, which explains the rules. */

#include "front.h"

enum { CALLERS_BYTES_MAX = 256 << 10 }; /* of scripts that may have flushed, until Python takes them */
enum { CHECKED_WATCH_KEYS_MAX = 32 };   /* the reply to a longer WATCH waits for the commit of all earlier writes */

/* Return whether the data that the reply shows are committed, and leadership is proven by the lease or by ReadIndex. */
static bool may_release(const Front *front, const Reply *reply, bool leased) {
    return reply->offset <= front->uncommitted.committed && (leased || reply->stamp <= front->proven);
}

/* Record a script for Python if a flush lies within the offsets between which it ran. */
static void note_flush_caller(Flushes *flushes, const Lane *lane, const Reply *reply) {
    if (reply->begin >= flushes->last || reply->offset < flushes->first)
        return;
    if (buffer_size(&flushes->callers) >= CALLERS_BYTES_MAX) /* Python takes them only after a flush, so these are old */
        buffer_take(&flushes->callers, buffer_size(&flushes->callers));
    uint64_t head[] = {reply->begin, reply->offset, buffer_size(&lane->greeting)};
    buffer_append(&flushes->callers, head, sizeof head);
    append_slice(&flushes->callers, buffer_slice(&lane->greeting));
}

static bool has_released_enough(size_t released_bytes) { return released_bytes >= buffer_limits.released_bytes_max; }

static void release_in_order(Front *front, Lane *lane, bool leased, int64_t now_us, size_t *released_bytes) {
    Replies *replies = &lane->replies;
    INVARIANT(replies->left <= replies->stamped && replies->stamped <= replies->answered &&
                  replies->answered <= replies->sent && replies->sent <= replies->queued,
              "a command is queued, sent, answered, stamped and released in that order");
    while (replies->left < replies->stamped && !has_released_enough(*released_bytes)) {
        Reply *reply = reply_at(lane, replies->left);
        bool is_removed = false;
        if (lane_has_pushes_before(lane, replies->left)) {
            if (!may_release(front, reply, leased))
                return;
            lane_release_pushes(front, lane);
        }
        /* Effects are checked only while their script is pending, so a script stays queued even without a client. */
        if (reply->is_done && reply->runs_script && lane->is_gated && reply->offset > front->uncommitted.committed)
            return;
        if (!reply->is_done) {
            if (lane->is_gated && !may_release(front, reply, leased))
                return;
            if (lane->is_gated && now_us > reply->stamped_us) {
                front->waited++;
                front->waited_us += (uint64_t)(now_us - reply->stamped_us);
            }
            *released_bytes += reply->size;
            is_removed = reply_deliver(front, lane, reply);
        }
        if (reply->runs_script)
            note_flush_caller(&front->flushes, lane, reply);
        lane->received_before += reply->size;
        lane_take_delivered(front, lane, is_removed ? 0 : reply->size);
        reply_forget(front, reply);
        buffer_take(&replies->queue, sizeof *reply);
        replies->left++;
    }
}

/* Return whether the WATCH with the reply `number` is known to have no key with an uncommitted change. Such a change
   would not make the transaction fail, and a read at a replica on another connection would miss it. */
static bool watches_committed_keys(const Front *front, const Lane *lane, uint64_t number) {
    const Reply *reply = reply_at(lane, number);
    if (number < lane->last_batch_first) /* the lane no longer has the command */
        return false;
    Slice args[1 + CHECKED_WATCH_KEYS_MAX];
    int count = 0;
    const char *command = buffer_start(&lane->last_batch.commands) + reply->command_start;
    command_length(command, reply->command_size, args, 1 + CHECKED_WATCH_KEYS_MAX, &count);
    bool is_clean = count <= 1 + CHECKED_WATCH_KEYS_MAX;
    for (int at = 1; is_clean && at < count; at++)
        is_clean = uncommitted_is_clean(&front->uncommitted, key_hash(args[at].data, args[at].size));
    return is_clean;
}

/* Return whether the reply `number` depends only on committed data, although its offset is not committed. */
static bool shows_committed(const Front *front, const Lane *lane, uint64_t number) {
    const Reply *reply = reply_at(lane, number);
    if (reply->kind == REPLY_WATCH)
        return watches_committed_keys(front, lane, number);
    return reply->kind == REPLY_UNWATCH || (reply->key != 0 && uncommitted_is_clean(&front->uncommitted, reply->key));
}

/* Release single-key reads out of order if the key has no uncommitted change, the lease is valid, and the client has
   all its earlier replies. Each reply is checked once, as soon as all effects before it have arrived. */
static void release_reads(Front *front, Lane *lane, bool leased, size_t *released_bytes) {
    Replies *replies = &lane->replies;
    if (replies->checked < replies->left)
        replies->checked = replies->left;
    for (; replies->checked < replies->stamped && !has_released_enough(*released_bytes); replies->checked++) {
        uint64_t at = replies->checked;
        Reply *reply = reply_at(lane, at);
        if (reply->offset > front->uncommitted.tapped)
            return;
        if (!reply->is_done && leased && reply->sequence == reply->client->answered && shows_committed(front, lane, at)) {
            *released_bytes += reply->size;
            reply_deliver_copy(front, lane, reply);
        }
    }
}

bool front_release(Front *front, int64_t now_us) {
    bool leased = now_us < front->lease_until_us, has_more = false;
    front->release_us = now_us;
    for (size_t count = buffer_size(&front->at_gate) / sizeof(uint64_t); count > 0; count--) {
        Lane *lane = lane_find(front, *(uint64_t *)buffer_start(&front->at_gate));
        buffer_take(&front->at_gate, sizeof(uint64_t));
        if (lane == NULL)
            continue;
        size_t released_bytes = 0;
        release_in_order(front, lane, leased, now_us, &released_bytes);
        lane->is_parked = lane->replies.left < lane->replies.stamped && !has_released_enough(released_bytes);
        if (buffer_size(&lane->pushes) == 0) /* a reply must not overtake an invalidation */
            release_reads(front, lane, leased, &released_bytes);
        has_more = has_more || has_released_enough(released_bytes);
        lane_count_bytes(front, lane);
        lane->is_at_gate = false;
        if (lane->replies.left < lane->replies.stamped)
            lane_enqueue(&front->at_gate, lane, &lane->is_at_gate);
        else if (lane->is_dedicated && lane->owner == NULL && lane->replies.left == lane->replies.queued)
            lane_close(front, lane, NULL); /* it was abandoned, and its scripts have been checked */
    }
    return has_more;
}
