/* Replaces each `$` in a forwarded blocking XREAD with the last ID that its stream has generated. The C
   counterpart of cluster/front/session/stream_positions.py, which explains why.

   XINFO STREAM is sent in the command's place. The command stays at the start of the client's input, where it
   keeps its place in the order of arrival, and is rewritten there when the replies arrive. If one of them is
   an error or is lost, Python gets the unchanged command. */

#define _GNU_SOURCE
#include "forward.h"
#include "system.h"

enum { TIMEOUT_MS_MIN = 10 }; /* as in cluster/front/session/blocking_timeout.py, like the next one */
static const int64_t TIMEOUT_MS_MAX = (int64_t)1 << 53;

/* The positions of the arguments of a blocking XREAD. */
typedef struct {
    int timeout, first_key, keys; /* the IDs follow the keys */
} StreamRead;

/* Find the arguments of a blocking XREAD. The result has no keys if the request is anything else. */
static StreamRead parse_stream_read(const Request *request) {
    const Slice *args = request->args;
    int at = 1, timeout = 0;
    for (; at + 1 < request->count && (slice_is(args[at], "block") || slice_is(args[at], "count")); at += 2)
        timeout = slice_is(args[at], "block") ? at + 1 : timeout;
    int rest = request->count - at - 1;
    if (!slice_is(args[0], "xread") || timeout == 0 || rest <= 0 || rest % 2 != 0 ||
        !slice_is(args[at], "streams"))
        return (StreamRead){0};
    return (StreamRead){timeout, at + 1, rest / 2};
}

static bool needs_id(const Request *request, StreamRead read, int at) {
    return read.keys > 0 && at >= read.first_key + read.keys && slice_is(request->args[at], "$");
}

bool stream_positions_maybe_ask(Front *front, Client *client, const Request *request) {
    if (!is_forwarder(front) || client->transaction.is_open || client->ended || client->lost ||
        request->bytes.size > LARGE_REQUEST_BYTES)
        return false;
    StreamRead read = parse_stream_read(request);
    Buffer queries = {0};
    uint32_t count = 0;
    for (int at = 1; at < request->count; at++)
        if (needs_id(request, read, at)) {
            append_text(&queries, "*3\r\n$5\r\nXINFO\r\n$6\r\nSTREAM\r\n");
            append_bulk(&queries, request->args[at - read.keys]);
            count++;
        }
    if (count == 0)
        return false;
    bool has_shards = front->route == ROUTE_SHARDS;
    Upstream *upstream = upstream_at(client, has_shards ? UPSTREAM_SHARD + front->shards.owners[request->slot]
                                                        : UPSTREAM_COMMANDS);
    Reply reply = {.kind = REPLY_STREAM_POSITIONS,
                   .client = client,
                   .skipped = count - 1,
                   .request = REQUEST_READ,
                   .is_repeatable = true};
    INVARIANT(client->inflight == 0, "a blocking command waits for the earlier replies");
    forward_send(front, upstream, &reply, buffer_slice(&queries));
    buffer_free(&queries);
    client->inflight++;
    client->lane = &upstream->lane;
    client->progress_us = turn_us();
    client->blocking = (Blocking){.slot = NO_SLOT, .is_requeued = true, .since_us = now_us()};
    return true;
}

/* Remove the first reply to XINFO STREAM from `replies`, and append its ID to `out` as a bulk string. Returns
   false if the reply has no ID. */
static bool take_last_id(Slice *replies, Buffer *out) {
    /* The field precedes the stream's entries, so no value can imitate it. */
    static const char FIELD[] = "\r\nlast-generated-id\r\n";
    Slice reply = {replies->data, (size_t)reply_length(&(ReplyScan){0}, replies->data, replies->size)};
    *replies = (Slice){replies->data + reply.size, replies->size - reply.size};
    if (starts_with(reply, "-ERR no such key")) {
        append_text(out, "$3\r\n0-0\r\n");
        return true;
    }
    const char *field = memmem(reply.data, reply.size, FIELD, strlen(FIELD));
    if (field == NULL)
        return false;
    Slice id = {field + strlen(FIELD), (size_t)(reply.data + reply.size - field) - strlen(FIELD)};
    id.size = starts_with(id, "$") ? (size_t)reply_length(&(ReplyScan){0}, id.data, id.size) : 0;
    append_slice(out, id);
    return id.size > 0;
}

/* Append the argument `timeout` to `out` as a bulk string, shortened by `waited_ms` if it is finite. */
static void append_time_left(Buffer *out, Slice timeout, int64_t waited_ms) {
    int64_t timeout_ms = slice_number(timeout), left_ms = timeout_ms - waited_ms;
    if (waited_ms < TIMEOUT_MS_MIN || timeout_ms <= TIMEOUT_MS_MIN || timeout_ms >= TIMEOUT_MS_MAX)
        append_bulk(out, timeout);
    else
        append_bulk_number(out, (uint64_t)(left_ms > TIMEOUT_MS_MIN ? left_ms : TIMEOUT_MS_MIN));
}

/* Replace the first `size` bytes of the client's input with `command`. */
static void replace_first_command(Client *client, size_t size, Slice command) {
    Buffer *input = &client->input;
    int64_t old_start = client->order.input_end - (int64_t)buffer_size(input);
    if (input->begin + size >= command.size) {
        input->begin = input->begin + size - command.size;
        memcpy(buffer_start(input), command.data, command.size);
    } else {
        Buffer longer = {0};
        append_slice(&longer, command);
        buffer_append(&longer, buffer_start(input) + size, buffer_size(input) - size);
        buffer_free(input);
        *input = longer;
    }
    order_move_start(&client->order, old_start, client->order.input_end - (int64_t)buffer_size(input));
}

bool stream_positions_apply(Front *front, Client *client, Slice replies) {
    Request request = {.bytes = buffer_slice(&client->input)};
    long size = request_parse(front, &request);
    if (size <= 0) /* the client has gone, and its input was discarded */
        return false;
    StreamRead read = parse_stream_read(&request);
    Buffer command = {0};
    bool has_ids = true;
    append_header(&command, '*', (size_t)request.count);
    for (int at = 0; at < request.count && has_ids; at++)
        if (needs_id(&request, read, at))
            has_ids = take_last_id(&replies, &command);
        else if (at == read.timeout)
            append_time_left(&command, request.args[at], (now_us() - client->blocking.since_us) / 1000);
        else
            append_bulk(&command, request.args[at]);
    if (has_ids) {
        replace_first_command(client, (size_t)size, buffer_slice(&command));
        client->blocking.is_requeued = false;
    }
    buffer_free(&command);
    return has_ids;
}
