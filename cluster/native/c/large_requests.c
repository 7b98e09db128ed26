/* Handles commands and transactions of more than LARGE_REQUEST_BYTES, in time proportional to their size.

   While such a request arrives, its later copies already count against the memory budget. If that makes
   memory short, or the request stops growing, Python takes it over, because only Python lets clients wait for
   memory and enforces timeouts. */

#include "front.h"

enum { ARGUMENTS_MAX = 1 << 20 };              /* as in cluster/front/protocol/resp.py */
enum { EXPIRING_FIELD_BYTES_MAX = 64 << 10 };  /* as in cluster/rdb/values.py */
enum { LOGGED_ARGS = 33, LOGGED_BYTES = 129 }; /* just beyond what the engine's SLOWLOG keeps */

/* -- parsing -------------------------------------------------------------------------------------------- */

long request_parse(Front *front, Request *request) {
    Slice text = request->bytes;
    long length = command_length(text.data, text.size, front->args, ARGS_MAX, &request->count);
    request->args = front->args;
    if (length <= 0 || request->count <= ARGS_MAX || request->count > ARGUMENTS_MAX)
        return length;
    Slice *args = (Slice *)buffer_reserve(&front->many_args, (size_t)request->count * sizeof *args);
    request->args = args;
    return command_length(text.data, text.size, args, request->count, &request->count);
}

long request_parse_input(Front *front, Client *client, Request *request) {
    LargeRequest *large = &client->large;
    Slice text = request->bytes;
    size_t start = (size_t)(text.data - buffer_start(&client->input));
    bool is_known =
        large->input_bytes > 0 && large->number == client->record.commands && large->start == start;
    if (!is_known || text.size < large->input_bytes ||
        !command_is_incomplete(&large->scan, text.data, text.size)) {
        long length = request_parse(front, request);
        if (length != INCOMPLETE || text.size <= LARGE_REQUEST_BYTES)
            return length;
        large->scan = (CommandScan){0};
        large->number = client->record.commands;
        large->start = start;
    }
    large->input_bytes = text.size;
    return INCOMPLETE;
}

size_t request_bytes_max(const Front *front) {
    size_t of_nodes = front->policy.command_bytes_max;
    return of_nodes > 0 && of_nodes < front->command_bytes_max ? of_nodes : front->command_bytes_max;
}

bool request_is_oversized(const Front *front, const Request *request) {
    return request->bytes.size > request_bytes_max(front) || request->count > ARGUMENTS_MAX;
}

bool large_request_needs_check(const Request *request) {
    if (request->bytes.size <= LARGE_REQUEST_BYTES)
        return false;
    for (int at = find_word(request->args, request->count, 2, "fields"); at > 0 && at < request->count; at++)
        if (request->args[at].size > EXPIRING_FIELD_BYTES_MAX)
            return true;
    return false;
}

void append_shortened(Buffer *out, Slice commands) {
    Slice args[LOGGED_ARGS];
    int count = 0;
    command_length(commands.data, commands.size, args, LOGGED_ARGS, &count);
    count = count < LOGGED_ARGS ? count : LOGGED_ARGS;
    append_header(out, '*', (size_t)count);
    for (int at = 0; at < count; at++)
        append_bulk(out, (Slice){args[at].data, args[at].size < LOGGED_BYTES ? args[at].size : LOGGED_BYTES});
}

/* -- memory --------------------------------------------------------------------------------------------- */

void large_request_count(Front *front, Client *client) {
    LargeRequest *large = &client->large;
    bool is_here = client->holder == HERE && !client->gone;
    size_t queued = buffer_size(&client->transaction.commands);
    if (!is_here || large->number != client->record.commands)
        large->input_bytes = 0;
    size_t bytes = large->input_bytes + (is_here && queued > LARGE_REQUEST_BYTES ? queued : 0);
    front->large_request_bytes += bytes - large->bytes;
    front->memory_use.expected_bytes += WRITE_COPIES * (bytes - large->bytes);
    large->bytes = bytes;
    large->swept_bytes = bytes > 0 ? large->swept_bytes : 0;
}

void large_request_count_sent(Front *front, Client *client, size_t queued) {
    client->command_bytes += queued;
    client->expected_bytes += WRITE_COPIES * queued;
    front->memory_use.expected_bytes += WRITE_COPIES * queued;
}

bool large_request_sweep(Client *client) {
    LargeRequest *large = &client->large;
    size_t before = large->swept_bytes;
    large->swept_bytes = large->bytes;
    return large->bytes > 0 && (large->bytes < before || large->bytes > before + before / 8);
}

void front_free_large_scratch(Front *front) {
    if (front->many_args.data != NULL) {
        buffer_free(&front->many_args);
        sharding_free_scratch(&front->shards);
    }
    if (buffer_size(&front->translated.commands) > LARGE_REQUEST_BYTES)
        buffer_free(&front->translated.commands);
}
