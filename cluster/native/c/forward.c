/* Forwards a client's data commands from a follower of a plain cluster to the leader. The C counterpart of
   cluster/front/engine/forwarding.py, which explains the rules.

   Commands are sent unchanged, because the leader checks and translates them, and holds their replies until they are
   committed. A transaction is queued here and sent in one piece at EXEC. When the connection is lost, reads are sent
   again to the next leader. Writes are numbered, so that Python can settle them
   (cluster/forwarder/connection.py). */

#include "forward.h"
#include "system.h"

static const char MULTI[] = "*1\r\n$5\r\nMULTI\r\n", EXEC[] = "*1\r\n$4\r\nEXEC\r\n";
static const char NEXT[] = "*2\r\n$12\r\nAZIMUTH.NEXT\r\n";

enum { SPECIAL_BYTES_MAX = 128 }; /* of the farewell, and of the longer reply that returns commands */
enum { WAIT_US_MAX = 250000 }; /* as in cluster/front/session/abandonment.py, which explains the rule */

/* -- clients that have gone ------------------------------------------------------------------------------ */

bool forward_is_paused(const Front *front) { return turn_us() >= front->upstreams.forwards_until_us; }

bool forward_is_in_flight(const Client *client) {
    const Upstream *upstream = client->upstreams[UPSTREAM_COMMANDS];
    bool is_at_leader = client->inflight > 0 && upstream != NULL && client->lane == &upstream->lane;
    return is_at_leader || buffer_size(&client->sharded.records) > 0;
}

static bool is_long_ago(int64_t progress_us) { return progress_us == 0 || now_us() - progress_us >= WAIT_US_MAX; }

bool forward_has_waited(const Client *client) {
    bool follows_slow_reply = client->record.waited_bytes == client->record.bytes_in;
    return forward_is_in_flight(client) && (follows_slow_reply || is_long_ago(client->progress_us));
}

/* Return whether the upstream has unsent commands that have had to wait, there or before, and whose client has gone. */
static bool has_abandoned_output(const Upstream *upstream) {
    const Client *client = upstream->client;
    return client->ended && buffer_size(&upstream->lane.out) > 0 &&
           (is_long_ago(upstream->progress_us) || forward_has_waited(client));
}

/* Record that the leader has answered a command. That does not end the wait of a client that has gone. Credit for the
   stream and a part of a reply are no progress, because the client sees neither. */
static void record_progress(const Front *front, Upstream *upstream) {
    Client *client = upstream->client;
    int64_t progress_us = upstream->has_ended || forward_is_paused(front) ? 0 : turn_us();
    upstream->progress_us = has_abandoned_output(upstream) ? 0 : progress_us;
    if (forward_is_in_flight(client) && turn_us() - client->progress_us >= WAIT_US_MAX && !client->backpressured)
        client->record.waited_bytes = client->record.bytes_in;
    if (client->ended && forward_has_waited(client))
        buffer_clear(&client->input);
    if (upstream->kind != UPSTREAM_SHARD || progress_us == 0) /* a shard's replies may have to wait for another's */
        client->progress_us = progress_us;
}

static void end_at_once(Front *front, Upstream *upstream) {
    upstream_end(front, upstream);
    if (upstream->lane.wire.stream != NULL) /* now, before another client's command can push an element */
        stream_shutdown(upstream->lane.wire.stream);
}

bool forward_admit_output(Front *front, Upstream *upstream) {
    if (now_us() >= front->upstreams.forwards_until_us) { /* the pause may have begun during this turn */
        upstream->progress_us = 0;
        upstream->lane.must_flush = true;
        buffer_append(&front->upstreams.delayed, &upstream->id, sizeof upstream->id);
        return false;
    }
    if (has_abandoned_output(upstream))
        end_at_once(front, upstream);
    return !upstream->has_ended;
}

void forward_until(Front *front, int64_t until_us) {
    Upstreams *upstreams = &front->upstreams;
    upstreams->forwards_until_us = until_us;
    append_slice(&upstreams->to_flush, buffer_slice(&upstreams->delayed));
    buffer_free(&upstreams->delayed);
}

/* -- commands -------------------------------------------------------------------------------------------- */

bool may_forward(const Front *front, const Client *client) {
    const Upstream *upstream = client->upstreams[UPSTREAM_COMMANDS];
    return client->forwards && upstream != NULL && !upstream->has_ended && upstream->leader == front->upstreams.leader &&
           !forward_is_paused(front);
}

/* Return whether the newest command in flight has no number. */
static bool has_unnumbered(const Lane *lane) {
    return lane->replies.left < lane->replies.queued && reply_at(lane, lane->replies.queued - 1)->id.number == 0;
}

/* Send AZIMUTH.NEXT, which gives the following command its number. */
static void send_number(Front *front, Upstream *upstream, uint64_t number) {
    upstream_send(front, upstream, NEXT, sizeof NEXT - 1);
    append_bulk_number(&upstream->lane.out, number);
}

bool forward_has_unnumbered(const Upstream *upstream) { return has_unnumbered(&upstream->lane); }

void forward_send(Front *front, Upstream *upstream, Reply *reply, Slice commands) {
    Lane *lane = &upstream->lane;
    bool writes = reply->request == REQUEST_WRITE || reply->request == REQUEST_WATCHED_EXEC;
    bool follows_write = lane->replies.left < upstream->last_write && !has_unnumbered(lane);
    size_t last_at = reply->kind == REPLY_EXEC ? commands.size - strlen(EXEC) : 0;
    upstream_send(front, upstream, commands.data, last_at);
    if (upstream->next_number > 0 && (writes || (reply->request == REQUEST_READ && follows_write))) {
        reply->id.number = upstream->next_number;
        upstream->next_number += 2;
        send_number(front, upstream, reply->id.number);
    }
    upstream_send(front, upstream, commands.data + last_at, commands.size - last_at);
    reply->command_size = commands.size;
    reply->replies = reply->skipped + 1;
    append_slice(&lane->gathered.commands, commands);
    buffer_append(&lane->replies.queue, reply, sizeof *reply);
    lane->replies.sent = ++lane->replies.queued;
    upstream->last_write = writes ? lane->replies.queued : upstream->last_write;
}

/* Send `commands` to the leader as the client's next command in flight. */
static void submit(Front *front, Reply *reply, Slice commands) {
    Client *client = reply->client;
    Upstream *upstream = client->upstreams[UPSTREAM_COMMANDS];
    reply->since = front->upstreams.commit_index;
    reply->sequence = client->answered + client->inflight;
    forward_send(front, upstream, reply, commands);
    if (client->inflight++ == 0)
        client->progress_us = turn_us();
    client->lane = &upstream->lane;
}

/* Return whether a command of the client's open transaction may write. */
static bool transaction_writes(const Front *front, const Client *client) {
    Slice name[2];
    int count;
    for (Slice rest = buffer_slice(&client->transaction.commands); rest.size > 0;) {
        size_t size = (size_t)command_length(rest.data, rest.size, name, 2, &count);
        const CommandSpec *spec = table_find(&front->table, name, count);
        if (spec == NULL || spec->flags & COMMAND_MAY_WRITE)
            return true;
        rest = (Slice){rest.data + size, rest.size - size};
    }
    return false;
}

bool forward_must_wait(const Front *front, const Client *client, const Request *request) {
    const Upstream *upstream = client->upstreams[UPSTREAM_COMMANDS];
    if (upstream->next_number == 0 || !has_unnumbered(&upstream->lane))
        return false;
    if (!client->transaction.is_open)
        return request->writes;
    return request->spec->kind == KIND_EXEC && (is_watching(client) || transaction_writes(front, client));
}

Reply forward_encode_transaction(Front *front, Client *client) {
    const Transaction *transaction = &client->transaction;
    Buffer *block = &front->translated.commands;
    Reply reply = {
        .kind = REPLY_EXEC,
        .client = client,
        .writes = transaction_writes(front, client),
        .owed = transaction->owed,
        .skipped = 1 + transaction->count,
    };
    append_text(block, MULTI);
    append_slice(block, buffer_slice(&transaction->commands));
    append_text(block, EXEC);
    reply.request = is_watching(client) ? REQUEST_WATCHED_EXEC : reply.writes ? REQUEST_WRITE : REQUEST_READ;
    reply.is_repeatable = reply.request == REQUEST_READ && client->inflight == 0;
    return reply;
}

static HandoffReason forward_exec(Front *front, Client *client) {
    Reply reply = forward_encode_transaction(front, client);
    submit(front, &reply, buffer_slice(&front->translated.commands));
    client->transaction.owed = (Acknowledgements){0};
    transaction_clear(client);
    return REASON_NONE;
}

static HandoffReason forward_watch(Front *front, Client *client, const Request *request) {
    Buffer *watched = &client->watch.commands;
    if (buffer_size(watched) + request->bytes.size > WATCH_BYTES_MAX)
        return REASON_SIZE;
    append_slice(watched, request->bytes);
    Reply reply = {.kind = REPLY_WATCH, .client = client, .writes = true, .request = REQUEST_WATCH};
    submit(front, &reply, request->bytes);
    return REASON_NONE;
}

static HandoffReason forward_unwatch(Front *front, Client *client, const Request *request) {
    Reply reply = {.kind = REPLY_UNWATCH, .client = client, .request = REQUEST_REPEATABLE, .is_repeatable = true};
    submit(front, &reply, request->bytes);
    transaction_clear(client);
    return REASON_NONE;
}

HandoffReason forward_begin_blocking(Client *client, const Request *request, Reply *reply) {
    if (client->ended || client->lost)
        return REASON_CLOSED; /* nobody would receive the element */
    if (!request->writes && find_word(request->args, request->count, 1, "$") > 0)
        return REASON_ARGUMENTS; /* cluster/front/session/stream_positions.py replaces the `$` of an XREAD */
    *reply = (Reply){.kind = REPLY_BLOCKING, .client = client, .writes = true};
    reply->request = request->writes ? REQUEST_WRITE : REQUEST_READ;
    client->blocking = (Blocking){.size = request->bytes.size, .slot = NO_SLOT, .waits = true, .since_us = now_us()};
    return REASON_NONE;
}

static HandoffReason forward_blocking(Front *front, Client *client, const Request *request) {
    Reply reply;
    HandoffReason reason = forward_begin_blocking(client, request, &reply);
    if (reason == REASON_NONE)
        submit(front, &reply, request->bytes);
    return reason;
}

/* Return whether the request has the text of a script that Python has not seen, and record it as seen. Python caches
   the text, so that it survives even if the leader fails before it has replicated the script. */
static bool take_new_script(Front *front, const Request *request) {
    if (!slice_is(request->args[0], "eval") && !slice_is(request->args[0], "eval_ro"))
        return false;
    uint64_t hash = key_hash(request->args[1].data, request->args[1].size);
    uint64_t *seen = &front->upstreams.seen_scripts[(hash >> 16) % SEEN_SCRIPTS_MAX];
    bool is_new = *seen != hash;
    *seen = hash;
    return is_new;
}

/* Return whether the request calls a script by a digest that a router may first have to load on the primary. */
static bool may_need_load(Front *front, const Request *request) {
    bool has_digest = slice_is(request->args[0], "evalsha") || slice_is(request->args[0], "evalsha_ro");
    return front->policy.holds_scripts && has_digest &&
           script_place(&front->scripts, request->spec, request->args[1])->spec == NULL;
}

HandoffReason forward_dispatch(Front *front, Client *client, const Request *request) {
    CommandKind kind = request->spec->kind;
    if (request->spec->rule == RULE_SCRIPT && (take_new_script(front, request) || may_need_load(front, request)))
        return REASON_SCRIPT;
    if (client->transaction.is_open && kind == KIND_EXEC)
        return forward_exec(front, client);
    if (client->transaction.is_open || kind == KIND_MULTI || kind == KIND_EXEC)
        return transaction_dispatch(front, client, request);
    if (kind == KIND_WATCH)
        return forward_watch(front, client, request);
    if (kind == KIND_UNWATCH)
        return forward_unwatch(front, client, request);
    if (request->blocks)
        return forward_blocking(front, client, request);
    Reply reply = {.kind = REPLY_COMMAND, .client = client, .writes = request->writes, .is_repeatable = !request->writes};
    reply.request = request->writes ? REQUEST_WRITE : REQUEST_READ;
    submit(front, &reply, request->bytes);
    return REASON_NONE;
}

/* -- replies --------------------------------------------------------------------------------------------- */

/* Remove the oldest record, whose command is finished. */
static void pop_reply(Lane *lane) {
    buffer_take(&lane->gathered.commands, reply_at(lane, lane->replies.left)->command_size);
    buffer_take(&lane->replies.queue, sizeof(Reply));
    lane->replies.answered = ++lane->replies.left;
}

/* Finish the record without a reply, because its command is in the client's input again. */
static void take_back(Front *front, const Upstream *upstream, Reply *reply) {
    reply->client->record.commands--;
    front->commands--;
    if (upstream->kind == UPSTREAM_SHARD) /* it is a blocking command, so no other is in flight */
        sharding_forget_commands(front, reply->client);
    else
        reply_drop(front, reply);
}

/* Handle a reply that only the leader's front can send. A former leader has returned the commands in flight without
   executing them, or the client was killed. In both cases the connection is not used again. */
static void on_special_reply(Front *front, Upstream *upstream, Reply *reply, Slice text) {
    Lane *lane = &upstream->lane;
    bool is_returned = text.size > buffer_size(&front->upstreams.farewell) + strlen("\r\n");
    if (is_returned && reply->kind == REPLY_BLOCKING && !reply->is_done) {
        upstream->client->blocking.size = 0; /* keeps the command in the input */
        upstream->client->blocking.is_requeued = true;
        take_back(front, upstream, reply);
        pop_reply(lane);
        client_hand_off(front, upstream->client, REASON_UNBLOCKED);
    } else if (is_returned) {
        upstream->is_returned = true;
    } else {
        buffer_append(&upstream->for_python, text.data, text.size);
        if (reply->kind == REPLY_BLOCKING) /* a blocked client is disconnected without a reply, as by Valkey */
            upstream->client->must_close = true;
        else if (upstream->client->holder == HERE) /* Python closes the connection after the other replies */
            client_hand_off(front, upstream->client, REASON_HELD);
    }
    upstream_end(front, upstream);
}

static bool is_special(const Front *front, Slice text) {
    Slice farewell = buffer_slice(&front->upstreams.farewell);
    return text.size > farewell.size && text.data[0] == '-' && memcmp(text.data, farewell.data, farewell.size) == 0;
}

/* Return the size of the incomplete line at the end of `text` if it may become a special reply, or else 0. */
static size_t incomplete_special_size(const Front *front, Slice text) {
    Slice farewell = buffer_slice(&front->upstreams.farewell);
    size_t size = 0, size_max = SPECIAL_BYTES_MAX;
    while (size < text.size && size <= size_max && text.data[text.size - size - 1] != '\n')
        size++;
    if (size == 0 || size > size_max || farewell.size == 0)
        return 0;
    return memcmp(text.data + text.size - size, farewell.data, size < farewell.size ? size : farewell.size) == 0 ? size : 0;
}

/* Pass the push message `text` to Python, and remove it from the received bytes. A client gets one without tracking of
   its own if another client redirects its invalidations to it. */
static void take_push(Front *front, Upstream *upstream, const Reply *reply, Slice text) {
    Lane *lane = &upstream->lane;
    buffer_append(&upstream->for_python, text.data, text.size);
    memmove(buffer_start(&lane->received) + text.size, buffer_start(&lane->received), reply->size);
    buffer_take(&lane->received, text.size);
    lane->received_before += text.size;
    upstream_note(front, upstream);
}

/* Pass the reply `text` to sharding.c. An EXECABORT gets its reason first, which is in one of the skipped replies. */
static void add_shards_reply(Front *front, Upstream *upstream, const Reply *reply, Slice text) {
    Buffer aborted = {0};
    if (reply->kind == REPLY_EXEC && starts_with(text, "-EXECABORT ")) {
        append_slice(&aborted, reply_translate(front, &upstream->lane, reply, &aborted));
        text = buffer_slice(&aborted);
    }
    if (reply->writes)
        upstream->client->record.last_write_us = turn_us();
    sharding_add_reply(front, upstream, text);
    buffer_free(&aborted);
}

static void take_replies(Front *front, Upstream *upstream) {
    Lane *lane = &upstream->lane;
    while (lane->replies.left < lane->replies.queued) {
        Reply *reply = reply_at(lane, lane->replies.left);
        Slice text = {buffer_start(&lane->received) + reply->size, buffer_size(&lane->received) - reply->size};
        if ((text.size = (size_t)reply_length(&lane->scan, text.data, text.size)) == INCOMPLETE)
            return;
        if (is_special(front, text)) {
            record_progress(front, upstream);
            on_special_reply(front, upstream, reply, text);
            return;
        }
        if (text.data[0] == '>') {
            take_push(front, upstream, reply, text);
            continue;
        }
        reply->size += text.size;
        if (reply->skipped > 0) {
            reply->skipped--;
            reply->skipped_size = reply->size;
            continue;
        }
        record_progress(front, upstream);
        reply->position = lane->received_before;
        zone_count(front, upstream->leader, reply->request == REQUEST_READ && text.data[0] != '-', 0);
        bool is_removed = false;
        if (!reply->is_done && upstream->kind == UPSTREAM_SHARD)
            add_shards_reply(front, upstream, reply, text);
        else if (!reply->is_done)
            is_removed = reply_deliver(front, lane, reply);
        buffer_take(&lane->received, is_removed ? 0 : reply->size);
        lane->received_before += reply->size;
        pop_reply(lane);
    }
    /* The rest are replies to Python's commands, or a special reply. That arrives unasked, so it is passed on only
       whole. Otherwise its end would be taken for the reply to a command that is sent in between. */
    size_t size = buffer_size(&lane->received) - incomplete_special_size(front, buffer_slice(&lane->received));
    if (size > 0) {
        record_progress(front, upstream);
        upstream_pass_to_python(front, upstream, size);
    }
}

void forward_on_replies(Front *front, Upstream *upstream) {
    if (upstream->awaits_opening && !opening_take_reply(front, upstream))
        return;
    take_replies(front, upstream);
    if (upstream->kind == UPSTREAM_SHARD)
        sharding_deliver(front, upstream->client);
}

/* -- lost connections ------------------------------------------------------------------------------------ */

/* Return whether the commands in flight can be run again. They cannot if the client has opened a transaction behind
   them, because they would become part of it. */
bool forward_may_repeat(const Upstream *upstream) {
    const Lane *lane = &upstream->lane;
    for (uint64_t number = lane->replies.left; number < lane->replies.queued; number++)
        if (!reply_at(lane, number)->is_repeatable || reply_at(lane, number)->is_done)
            return false;
    return !upstream->client->transaction.is_open;
}

/* Open the transaction of the record `exec` again. `block` starts with its MULTI; remove all before EXEC from it. */
static void reopen_transaction(Client *client, const Reply *exec, Buffer *block) {
    Transaction *transaction = &client->transaction;
    size_t size = exec->command_size - strlen(MULTI) - strlen(EXEC);
    int args;
    buffer_take(block, strlen(MULTI));
    buffer_append(&transaction->commands, buffer_start(block), size);
    transaction->is_open = true;
    transaction->owed = exec->owed;
    for (size_t at = 0; at < size; transaction->count++)
        at += (size_t)command_length(buffer_start(block) + at, size - at, NULL, 0, &args);
    buffer_take(block, size);
}

/* Put the commands in flight in front of the client's input. Only the first of them can be a transaction. */
static void repeat_commands(Front *front, Upstream *upstream) {
    Client *client = upstream->client;
    Lane *lane = &upstream->lane;
    Buffer *commands = &lane->gathered.commands, input = client->input;
    const Reply *first = reply_at(lane, lane->replies.left);
    if (first->kind == REPLY_EXEC)
        reopen_transaction(client, first, commands);
    append_slice(commands, buffer_slice(&input));
    client->input = *commands;
    *commands = input;
    for (uint64_t number = lane->replies.left; number < lane->replies.queued; number++)
        take_back(front, upstream, reply_at(lane, number));
}

void forward_suspend(Upstream *upstream) {
    Lane *lane = &upstream->lane;
    Reply *oldest = reply_at(lane, lane->replies.left);
    INVARIANT(lane->replies.left < lane->replies.queued, "only commands in flight are settled");
    upstream->has_ended = true;
    upstream->reports_end = upstream->awaits_opening = false;
    upstream->client->progress_us = 0;
    buffer_clear(&lane->out);
    buffer_clear(&lane->received);
    lane->scan = (ReplyScan){0};
    oldest->size = oldest->skipped_size = 0;
    oldest->skipped = oldest->replies - 1;
}

void forward_on_lost(Front *front, Upstream *upstream, const LostReplies *lost) {
    Client *client = upstream->client;
    client->watch.is_lost = is_watching(client); /* the next leader does not know the watched keys */
    bool has_commands = upstream->lane.replies.left < upstream->lane.replies.queued;
    if (has_commands && forward_may_repeat(upstream))
        repeat_commands(front, upstream);
    else
        lane_lose_replies(front, &upstream->lane, NULL, lost);
    if (has_commands && client->ended)
        buffer_clear(&client->input);
}

void forward_on_hangup(Front *front, Client *client) {
    Upstream *upstream = client->upstreams[UPSTREAM_COMMANDS];
    if (upstream != NULL) {
        lane_lose_replies(front, &upstream->lane, NULL, NULL);
        end_at_once(front, upstream);
    }
    sharding_drop_commands(front, client);
    for (uint32_t place = UPSTREAM_SHARD; place < upstream_places(client); place++)
        if ((upstream = upstream_at(client, place)) != NULL)
            end_at_once(front, upstream);
}
