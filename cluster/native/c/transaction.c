/* MULTI, EXEC, WATCH and UNWATCH.

   A transaction is queued here and sent to the engine in one piece at EXEC, on the shared lane unless keys are watched.
   Its commands are checked when they are queued, and again at EXEC, because slots and scripts may have changed. Every
   error is left to Python, which takes over the queued commands and the watched keys (client.h). */

#include "front.h"

enum { TRANSLATED_BYTES_MAX = 16 << 20 }; /* edited scripts can be much longer than the commands that they replace */
enum { TRANSACTION_COMMANDS_MAX = 1 << 16, PROBED_COMMANDS = 100 }; /* as in cluster/front/session/ */
enum { PIECE_BYTES_MIN = 4 << 10 }; /* redis-py writes a pipeline in pieces of 6 kB */

static const char MULTI[] = "*1\r\n$5\r\nMULTI\r\n";

void send_acknowledgements(Front *front, Client *client, Acknowledgements *owed) {
    if (owed->ok)
        client_send(front, client, "+OK\r\n", 5);
    for (; owed->queued > 0; owed->queued--)
        client_send(front, client, "+QUEUED\r\n", 9);
    owed->ok = false;
}

static void forget_watch(Client *client) {
    buffer_clear(&client->watch.commands);
    client->watch.is_lost = false;
}

void transaction_clear(Client *client) {
    Transaction *transaction = &client->transaction;
    buffer_clear(&transaction->commands);
    transaction->is_open = false;
    transaction->count = 0;
    forget_watch(client);
}

/* Return whether the client sends further commands without waiting for this one's reply. Libraries write a long
   pipeline in pieces of whole commands, so a read may end with this command all the same. */
static bool is_pipelined(const Client *client, const Request *request) {
    const Transaction *transaction = &client->transaction;
    if (buffer_size(&client->input) > request->bytes.size || transaction->count >= PROBED_COMMANDS)
        return true;
    bool has_unsent_replies = transaction->owed.ok || transaction->owed.queued > 0;
    return has_unsent_replies && buffer_size(&transaction->commands) + request->bytes.size >= PIECE_BYTES_MIN;
}

/* Return whether the engine might refuse the command when it is queued. Python then asks the engine, so that the client
   gets the error as early as from Valkey. A client that pipelines gets an out-of-memory error at EXEC on both paths. */
static bool may_be_refused(const Front *front, const Client *client, const Request *request) {
    bool needs_memory = front->policy.has_memory_limit && request->spec->flags & COMMAND_NEEDS_MEMORY;
    return front->policy.may_be_busy || (needs_memory && !is_pipelined(client, request));
}

static HandoffReason queue_command(Front *front, Client *client, const Request *request) {
    Transaction *transaction = &client->transaction;
    if ((request->spec->rule != RULE_HDEL && is_replaced_with_lua(request)) || may_be_refused(front, client, request))
        return REASON_TRANSACTION;
    size_t size = buffer_size(&transaction->commands) + request->bytes.size;
    if (size > request_bytes_max(front) || transaction->count >= TRANSACTION_COMMANDS_MAX)
        return REASON_SIZE;
    if (size > LARGE_REQUEST_BYTES) {
        large_request_count(front, client);
        if (memory_is_short(front))
            return REASON_BACKLOG;
    }
    append_slice(&transaction->commands, request->bytes);
    transaction->count++;
    transaction->owed.queued++;
    return REASON_NONE;
}

/* Append an HDEL that changes nothing. The engine checks permissions when a command is queued, but cannot see the HDEL
   inside the script that replaces it. */
static void append_probe(Buffer *probes, Slice key) {
    static const char ABSENT_FIELD[] = "\0azimuth.absent\0";
    append_text(probes, "*3\r\n$4\r\nHDEL\r\n");
    append_bulk(probes, key);
    append_bulk(probes, (Slice){ABSENT_FIELD, sizeof ABSENT_FIELD - 1});
}

/* Append the queued commands to `front->translated` and their probes to `probes`, and describe them in `reply`. */
static HandoffReason translate_queued(Front *front, const Client *client, Reply *reply, Buffer *probes) {
    int slot = NO_SLOT;
    for (Slice rest = buffer_slice(&client->transaction.commands); rest.size > 0;) {
        Request request = {.bytes = rest};
        size_t size = (size_t)request_parse(front, &request);
        request.bytes = (Slice){rest.data, size};
        rest = (Slice){rest.data + size, rest.size - size};
        HandoffReason reason = classify_request(front, client, &request);
        if (reason != REASON_NONE)
            return reason;
        if (request.slot != NO_SLOT && slot != NO_SLOT && request.slot != slot)
            return REASON_SLOT;
        slot = request.slot != NO_SLOT ? request.slot : slot;
        reply->writes |= request.writes;
        reply->runs_script |= (request.spec->flags & COMMAND_RUNS_SCRIPT) != 0;
        translate(front, &request, &front->translated);
        if (buffer_size(&front->translated.commands) > TRANSLATED_BYTES_MAX)
            return REASON_SIZE;
        if (is_replaced_with_lua(&request)) {
            append_probe(probes, request.args[1]);
            reply->probes++;
        }
    }
    return REASON_NONE;
}

static HandoffReason exec(Front *front, Client *client, const Request *request) {
    Transaction *transaction = &client->transaction;
    Batch *batch = &front->translated;
    Buffer probes = {0};
    Reply reply = {.kind = REPLY_EXEC, .client = client, .owed = transaction->owed};
    append_text(&batch->commands, MULTI);
    HandoffReason reason = translate_queued(front, client, &reply, &probes);
    append_slice(&batch->commands, buffer_slice(&probes));
    append_slice(&batch->commands, request->bytes);
    buffer_free(&probes);
    if (reason != REASON_NONE)
        return reason;
    reply.skipped = 1 + transaction->count + reply.probes;
    transaction->owed = (Acknowledgements){0}; /* they go out with EXEC's reply, in one write */
    lane_submit(front, request->lane, &reply, buffer_slice(&batch->commands), buffer_slice(&batch->digests));
    transaction_clear(client);
    return REASON_NONE;
}

static HandoffReason watch(Front *front, Client *client, const Request *request) {
    Buffer *commands = &client->watch.commands;
    if (buffer_size(commands) + request->bytes.size > WATCH_BYTES_MAX)
        return REASON_SIZE;
    append_slice(commands, request->bytes);
    lane_submit(front, request->lane, &(Reply){.kind = REPLY_WATCH, .client = client}, request->bytes, (Slice){"", 0});
    return REASON_NONE;
}

static HandoffReason unwatch(Front *front, Client *client, const Request *request) {
    lane_submit(front, request->lane, &(Reply){.kind = REPLY_UNWATCH, .client = client}, request->bytes, (Slice){"", 0});
    forget_watch(client);
    return REASON_NONE;
}

HandoffReason transaction_dispatch(Front *front, Client *client, const Request *request) {
    Transaction *transaction = &client->transaction;
    CommandKind kind = request->spec->kind;
    if (transaction->is_open && kind == KIND_DATA)
        return queue_command(front, client, request);
    if (transaction->is_open != (kind == KIND_EXEC))
        return REASON_TRANSACTION;
    if (kind == KIND_EXEC)
        return exec(front, client, request);
    if (kind == KIND_WATCH)
        return watch(front, client, request);
    if (kind == KIND_UNWATCH)
        return unwatch(front, client, request);
    transaction->is_open = transaction->owed.ok = true;
    return REASON_NONE;
}
