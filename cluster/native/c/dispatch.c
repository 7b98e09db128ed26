/* Parses a client's commands, and passes each one to the part that handles it, or the client to Python. */

#include "forward.h"

/* Find the slot of the request's keys. */
static HandoffReason find_slot(const Front *front, Request *request) {
    KeyRange ranges[KEY_RANGES_MAX];
    int count = find_keys(request->spec, request->args, request->count, ranges);
    request->slot = NO_SLOT;
    for (int i = 0; i < count && front->policy.checks_slots; i++)
        for (int place = ranges[i].first; place <= ranges[i].last; place += ranges[i].step) {
            int slot = key_slot(request->args[place].data, request->args[place].size);
            if (request->slot != NO_SLOT && slot != request->slot)
                return REASON_SLOT;
            request->slot = slot;
        }
    return count < 0 ? REASON_ARGUMENTS : REASON_NONE;
}

static bool has_python_option(const Request *request) {
    const CommandSpec *spec = request->spec;
    for (int at = 1; spec->flags & COMMAND_LIMITS_NAMES && at <= 2 && at < request->count; at++)
        if (request->args[at].size > HASH_NAME_BYTES_MAX)
            return true;
    for (int i = 0; i < PYTHON_OPTIONS_MAX && spec->python_options[i][0] != 0; i++)
        if (find_word(request->args, request->count, 2, spec->python_options[i]) > 0)
            return true;
    return false;
}

HandoffReason describe_request(Front *front, const Client *client, Request *request) {
    int count = request->count;
    const CommandSpec *spec = request->spec = table_find_cached(&front->table, request->args, count);
    if (spec == NULL || spec->kind == KIND_PYTHON || client->needs_login)
        return REASON_COMMAND;
    if ((spec->arity > 0 ? count != spec->arity : count < -spec->arity) || has_python_option(request))
        return REASON_ARGUMENTS;
    if (large_request_needs_check(request))
        return REASON_SIZE;
    request->writes = spec->flags & COMMAND_MAY_WRITE;
    request->blocks = spec->flags & COMMAND_BLOCKS ||
                      (spec->flags & COMMAND_BLOCKS_WITH_OPTION && find_word(request->args, count, 1, "block") > 0);
    HandoffReason reason = find_slot(front, request);
    if (reason == REASON_SLOT && may_have_several_slots(front, client, request)) {
        request->slot = SEVERAL_SLOTS;
        reason = REASON_NONE;
    }
    return reason;
}

HandoffReason classify_request(Front *front, const Client *client, Request *request) {
    HandoffReason reason = describe_request(front, client, request);
    if (reason == REASON_NONE && request->spec->rule != RULE_NONE && !is_forwarder(front))
        reason = check_translation(front, request);
    return reason != REASON_NONE ? reason : route_request(front, client, request);
}

/* Classify the request, and open the upstream that it lacks if C can do that. */
static HandoffReason classify_and_connect(Front *front, Client *client, Request *request) {
    HandoffReason reason = classify_request(front, client, request);
    bool has_opened = reason == REASON_CONNECTING && opening_maybe_send(front, client, request->slot);
    return has_opened ? route_request(front, client, request) : reason;
}

/* Return whether the request must wait for the client's commands in flight. Their replies must not wait for a blocking
   command, and a command on another lane could overtake them. A read also waits while its window is full. */
static bool must_wait(const Front *front, const Client *client, const Request *request) {
    CommandKind kind = request->spec->kind;
    if (client->inflight == 0)
        return false;
    if (!client_may_send_command(front, client))
        return true;
    if (client->zone.is_in_run && !front->zone.is_on)
        return true; /* the lane of AZIMUTH.READ has the node's own user */
    if (front->route == ROUTE_SHARDS || client->zone.is_in_run)
        return sharding_must_wait(front, client, request);
    if (front->route == ROUTE_LEADER && forward_must_wait(front, client, request))
        return true;
    if (request->blocks && !client->transaction.is_open)
        return true;
    if (!request->writes && kind == KIND_DATA && !client->transaction.is_open && !client_may_send_read(front, client))
        return true;
    if (!is_forwarder(front) && bulk_reads_must_wait(client, request))
        return true;
    if (client->lane == client->dedicated && client->lane->state != LANE_READY)
        return true; /* if the lane cannot be opened, only WATCH fails, and Python makes EXEC return null */
    bool needs_dedicated = kind == KIND_WATCH || (is_watching(client) && (kind == KIND_EXEC || kind == KIND_UNWATCH));
    return needs_dedicated && client->lane != client->dedicated;
}

/* Return the lane to the engine for the request, and create it if necessary. Returns NULL if the request is only
   queued, or cannot be sent. */
static Lane *choose_lane(Front *front, Client *client, const Request *request) {
    CommandKind kind = request->spec->kind;
    bulk_reads_count(client, request);
    if (kind == KIND_MULTI || client->transaction.is_open != (kind == KIND_EXEC) || client->watch.is_lost)
        return NULL;
    if (client->has_settings || (kind != KIND_DATA && is_watching(client)))
        return client->dedicated;
    if (kind == KIND_WATCH)
        return dedicated_lane(front, client);
    return request->blocks ? blocking_lane(front, client, request) : usual_lane(front, client);
}

/* Submit a command that neither blocks nor belongs to a transaction. */
static HandoffReason submit_command(Front *front, Client *client, const Request *request) {
    const CommandSpec *spec = request->spec;
    Lane *lane = request->lane;
    Reply reply = {
        .kind = REPLY_COMMAND,
        .client = client,
        .writes = spec->flags & COMMAND_MAY_WRITE,
        .runs_script = spec->flags & COMMAND_RUNS_SCRIPT,
    };
    if (spec->flags & COMMAND_READS_A_KEY) {
        Slice key = request->args[spec->key_specs[0].begin];
        reply.key = key_hash(key.data, key.size);
    }
    if (spec->rule == RULE_NONE) {
        lane_submit(front, lane, &reply, request->bytes, (Slice){"", 0});
        return REASON_NONE;
    }
    Batch *batch = &front->translated;
    translate(front, request, batch);
    lane_submit(front, lane, &reply, buffer_slice(&batch->commands), buffer_slice(&batch->digests));
    return REASON_NONE;
}

static HandoffReason dispatch(Front *front, Client *client, const Request *request) {
    buffer_clear(&front->translated.commands);
    buffer_clear(&front->translated.digests);
    if (client->watch.is_lost || (client->has_settings && client->dedicated == NULL))
        return REASON_WATCH_LOST;
    if (client->has_settings && request->blocks && !client->transaction.is_open)
        return REASON_COMMAND; /* push messages would wait behind it for ROLE */
    if (front->route == ROUTE_SHARDS || client->zone.is_in_run)
        return sharding_dispatch(front, client, request);
    if (front->route == ROUTE_LEADER)
        return forward_dispatch(front, client, request);
    if (client->transaction.is_open || request->spec->kind != KIND_DATA)
        return transaction_dispatch(front, client, request);
    return request->blocks ? blocking_dispatch(front, client, request) : submit_command(front, client, request);
}

/* Parse the first command in the client's input, as `command_length` does. On a bound connection, AZIMUTH.NEXT and the
   command that it numbers are accepted together or not at all; `request->bytes` then starts at the second. */
static long parse_command(Front *front, Client *client, Request *request) {
    long length = request_parse_input(front, client, request);
    bool has_number = client->is_bound && length > 0 && request->count == 2 && slice_is(front->args[0], "azimuth.next");
    int64_t number = has_number ? slice_number(front->args[1]) : 0;
    client->id_of_command.number = number > 0 ? (uint64_t)number : 0;
    if (number <= 0)
        return length;
    request->bytes = (Slice){request->bytes.data + length, request->bytes.size - (size_t)length};
    return request_parse_input(front, client, request);
}

/* Accept the first command in the client's input, or hand the client off. Returns whether it was accepted. */
static bool take_command(Front *front, Client *client) {
    Request request = {.bytes = buffer_slice(&client->input), .args = front->args};
    long length = parse_command(front, client, &request);
    size_t prefix_size = (size_t)(request.bytes.data - buffer_start(&client->input));
    HandoffReason reason;
    if (length > 0)
        request.bytes.size = (size_t)length;
    if (length == NOT_RESP)
        reason = REASON_PROTOCOL;
    else if (request_is_oversized(front, &request))
        reason = REASON_SIZE;
    else if (length == INCOMPLETE && request.bytes.size >= LARGE_REPLY_BYTES && memory_is_short(front))
        reason = REASON_BACKLOG;
    else if (length == INCOMPLETE && request.bytes.size > 0 && client->needs_login)
        reason = REASON_PROTOCOL; /* Python has the stricter limits that apply before a login */
    else if (length == INCOMPLETE && !client->ended)
        return false;
    else if (length == INCOMPLETE)
        reason = REASON_CLOSED;
    else if ((reason = classify_and_connect(front, client, &request)) == REASON_NONE) {
        ReadPlan plan = front->zone.is_on ? zone_plan(front, client, &request) : READ_AT_PRIMARY;
        if (plan == READ_WAITS || must_wait(front, client, &request))
            return false;
        request.lane = is_forwarder(front) ? NULL : choose_lane(front, client, &request);
        if (order_maybe_wait(front, client, &request))
            return false;
        uint32_t inflight = client->inflight;
        client->zone.is_in_run = plan == READ_IN_RUN;
        size_t queued = buffer_size(&client->transaction.commands);
        bool needs_admission = client->large_reply_bytes > 0 && !request.writes && memory_is_short(front);
        reason = needs_admission ? REASON_BACKLOG : dispatch(front, client, &request);
        if (client->inflight > inflight) {
            client_count_command(front, client, &request);
            if (front->zone.is_on)
                zone_on_sent(front, client, &request);
        }
        if (client->inflight > inflight && queued > LARGE_REQUEST_BYTES && !client->transaction.is_open)
            large_request_count_sent(front, client, queued);
    } else if (reason == REASON_COMMAND && is_replica_read(front, client, &request)) {
        if (!replica_read_take(front, client, &request))
            return false;
        reason = REASON_NONE;
    } else if (reason == REASON_COMMAND && maybe_answer_from_cache(front, client, &request))
        reason = REASON_NONE;
    if (reason != REASON_NONE) {
        client_hand_off(front, client, reason);
        return false;
    }
    client->record.commands++;
    client->record.last_command = request.spec->name;
    client->record.is_control = false;
    front->commands++;
    if (client->blocking.size == 0)
        buffer_take(&client->input, prefix_size + request.bytes.size);
    else
        client->blocking.size += prefix_size;
    return true;
}

static bool may_take_command(const Client *client) {
    return client->holder == HERE && client->inflight < buffer_limits.inflight_max &&
           client->blocking.size == 0 && !client->backpressured && !client->must_close;
}

void front_take_commands(Front *front, Client *client) {
    client->zone.is_waiting = false;
    bool has_delivered = pubsub_deliver(front, client);
    bool is_waiting = client->order.oldest != NULL && order_is_waiting(client);
    while (has_delivered && !is_waiting && may_take_command(client) && take_command(front, client))
        continue;
    if (buffer_size(&client->input) > 0 || !order_is_idle(&client->order))
        order_end_dispatch(front, client);
    if (client->inflight == 0)
        send_acknowledgements(front, client, &client->transaction.owed);
    large_request_count(front, client);
    front_free_large_scratch(front);
    client_report_growth(front, client);
}
