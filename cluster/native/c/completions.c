/* Follows the numbered commands on a primary's lanes, and reports them to the ledger. The C counterpart of
   cluster/front/lanes/lane_completions.py. */

#include "front.h"

bool lane_may_start_numbered(Front *front, Lane *lane) {
    if (!lane->has_unsent_numbered && front->ledger.hold != HOLD_ALL) {
        lane->held_until = 0;
        return true;
    }
    /* After the engine has refused ROLE, there may be no cut before this lane asks again. */
    bool lacks_offset = lane->replies.stamped < lane->replies.answered;
    if (!lacks_offset && !ledger_may_start(&front->ledger, &lane->held_until)) {
        lane_enqueue(&front->held, lane, &lane->is_held);
        return false;
    }
    for (uint64_t number = lane->replies.sent; number < lane->replies.queued; number++) {
        Reply *reply = reply_at(lane, number);
        bool blocks = reply->kind == REPLY_BLOCKING;
        if (reply->id.number == 0)
            continue;
        reply->progress = blocks ? PROGRESS_BLOCKED : PROGRESS_RUNNING;
        ledger_start(&front->ledger, !blocks, blocks);
    }
    lane->has_unsent_numbered = false;
    return true;
}

void front_release_held_lanes(Front *front) {
    if (front->released_cuts == front->ledger.cuts)
        return;
    front->released_cuts = front->ledger.cuts;
    for (Lane *lane; (lane = lane_next(front, &front->held)) != NULL; lane->is_held = false)
        lane_enqueue(&front->to_flush, lane, &lane->must_flush);
}

void reply_wake(Front *front, Reply *reply) {
    if (reply->progress == PROGRESS_BLOCKED) {
        reply->progress = PROGRESS_RUNNING;
        ledger_wake(&front->ledger);
    }
}

void reply_finish_unrecorded(Front *front, Reply *reply) {
    reply_wake(front, reply);
    if (reply->progress == PROGRESS_RUNNING)
        ledger_finish(&front->ledger, 0);
    reply->progress = PROGRESS_NONE;
}

void reply_finish_in_doubt(Front *front, Reply *reply) {
    if (reply->progress != PROGRESS_NONE)
        ledger_add_lost(&front->ledger, &reply->id);
    reply_finish_unrecorded(front, reply);
}

void reply_finish_recorded(Front *front, const Lane *lane, Reply *reply) {
    if (reply->progress == PROGRESS_NONE)
        return;
    if (reply->is_damaged) {
        reply_finish_in_doubt(front, reply);
        return;
    }
    Buffer head = {0};
    Slice rest = reply->is_discarded ? ledger_lost_reply() : reply_translate(front, lane, reply, &head);
    ledger_add_reply(&front->ledger, &reply->id, buffer_slice(&head), rest, reply->offset, reply->writes);
    buffer_free(&head);
    reply_finish_unrecorded(front, reply);
}

static size_t count_lanes(const Front *front) { return buffer_size(&front->lanes) / sizeof(Lane *); }
static const Lane *lane_at(const Front *front, size_t place) {
    return ((Lane **)buffer_start(&front->lanes))[place];
}

bool front_has_unfinished(const Front *front, const char *key) {
    for (size_t place = 0; place < count_lanes(front); place++) {
        const Lane *lane = lane_at(front, place);
        if (lane == NULL)
            continue;
        for (uint64_t number = lane->replies.left; number < lane->replies.queued; number++) {
            const Reply *reply = reply_at(lane, number);
            bool is_unfinished = reply->progress != PROGRESS_NONE || number >= lane->replies.sent;
            if (is_unfinished && reply->id.number > 0 && memcmp(reply->id.key, key, SESSION_KEY_BYTES) == 0)
                return true;
        }
    }
    return false;
}

void front_record_waiting(Front *front) {
    for (size_t place = 0; place < count_lanes(front); place++) {
        const Lane *lane = lane_at(front, place);
        if (lane == NULL || lane->replies.answered == lane->replies.sent)
            continue;
        const Reply *reply = reply_at(lane, lane->replies.answered);
        if (reply->progress == PROGRESS_BLOCKED)
            ledger_add_marker(&front->ledger, &reply->id, RECORD_WAITING);
    }
}
