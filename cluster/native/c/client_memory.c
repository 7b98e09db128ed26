/* Measures and limits the memory that C holds for each client. Python adds its own share, and decides which
   client to disconnect (cluster/front/clients/memory_budget.py). */

#include "forward.h"

#include <sys/mman.h>
#include <unistd.h>

enum {
    GROWTH_BYTES_MIN = 16 << 10, /* as in cluster/front/clients/memory_meter.py, like the next */
    UNCOUNTED_BYTES = 2 << 10,
    NEW_CLIENT_WINDOW = 8, /* as in cluster/front/session/read_window.py, like the next */
    NEW_CLIENT_REPLY_BYTES = 128 << 10,
    REUSED_BYTES_MAX = 16 << 20,
    COMPACTED_BYTES_MIN = 128 << 10,
    CAPACITY_KEPT = 16 << 10,
    CAPACITY_BYTES_MAX = 32 << 10,         /* of a client's buffer; a larger one shrinks before a sweep */
    AMPLE_SHARE_BYTES = 5 * CAPACITY_KEPT, /* for the buffers of a client or of one upstream */
};

/* -- measuring ------------------------------------------------------------------------------------------ */

static size_t wire_memory(const Wire *wire) {
    return wire->stream != NULL ? buffer_size(&wire->stream->received) : 0;
}

static size_t upstream_memory(const Upstream *upstream) {
    if (upstream == NULL)
        return 0;
    const Lane *lane = &upstream->lane;
    /* The part of the output that was sent stays in memory until the buffer shrinks. */
    return lane->out.end + buffer_size(&lane->received) + buffer_size(&lane->gathered.commands) +
           buffer_size(&upstream->for_python) + wire_memory(&lane->wire) + partial_message_memory(upstream);
}

static size_t sharded_memory(const ShardedClient *sharded) {
    size_t size =
        buffer_size(&sharded->commands) + buffer_size(&sharded->key_parts) + buffer_size(&sharded->returned);
    if (sharded->unanswered > PARTS_IN_FLIGHT_MAX) /* the records of a large split command */
        size += sharded->unanswered * sizeof(Reply);
    for (uint32_t shard = 0; shard < sharded->links_count; shard++)
        size += buffer_size(&sharded->links[shard].replies) + upstream_memory(sharded->links[shard].upstream);
    return size;
}

/* Return the size of the client's commands in a lane to the engine. An upstream's buffers are measured. */
static size_t commands_memory(const Client *client) {
    bool is_forwarded = client->upstreams[UPSTREAM_COMMANDS] != NULL || client->sharded.links_count > 0;
    return is_forwarded || client->command_bytes < GROWTH_BYTES_MIN ? 0 : client->command_bytes;
}

/* Return the memory of the client's output. The part that was sent stays in memory until the buffer shrinks.
   So does spare capacity, which has usually held other data, unless it belongs to a huge reply. */
static size_t output_memory(const Buffer *out) {
    if (out->references != NULL)
        return out->end / *out->references;
    bool has_spare = out->end >= GROWTH_BYTES_MIN && out->capacity <= REUSED_BYTES_MAX;
    return has_spare ? out->capacity : out->end;
}

static bool may_compact(const Buffer *input) {
    return input->begin >= COMPACTED_BYTES_MIN && input->capacity <= REUSED_BYTES_MAX;
}

/* Return the memory of the client's input, with the part that was taken if `client_compact_input` frees it.
 */
static size_t input_memory(const Buffer *input) {
    return buffer_size(input) + (may_compact(input) ? input->begin : 0);
}

size_t client_memory(const Client *client) {
    size_t output = output_memory(&client->out);
    return sharded_memory(&client->sharded) + input_memory(&client->input) + output +
           commands_memory(client) + client->reply_bytes + buffer_size(&client->transaction.commands) +
           client->order.mark_bytes + buffer_size(&client->order.incomplete) +
           buffer_size(&client->watch.commands) + wire_memory(&client->wire) +
           upstream_memory(client->upstreams[UPSTREAM_COMMANDS]) +
           upstream_memory(client->upstreams[UPSTREAM_SUBSCRIPTIONS]);
}

/* Return one client's share of the memory that the budget does not count. */
static size_t uncounted_share(const Front *front) {
    size_t share = front->memory_limits.spare_bytes / (front->clients_count > 0 ? front->clients_count : 1);
    return share > UNCOUNTED_BYTES ? share : UNCOUNTED_BYTES;
}

void client_report_growth(Front *front, Client *client) {
    size_t size = client_memory(client), before = client->reported_bytes + client->reported_bytes / 16;
    if (size < before + UNCOUNTED_BYTES ||
        (size < before + GROWTH_BYTES_MIN && size < before + uncounted_share(front)))
        return;
    front->memory_use.unreported_bytes += size - client->reported_bytes;
    client->reported_bytes = size;
    if (!client->has_grown)
        buffer_append(&front->grown, &client->id, sizeof client->id);
    client->has_grown = true;
}

bool memory_is_short(const Front *front) {
    const MemoryUse *use = &front->memory_use;
    return (int64_t)(use->unreported_bytes + use->expected_bytes) > front->memory_limits.admitted_bytes;
}

bool memory_is_nearly_full(const Front *front) {
    size_t bytes = front->memory_use.unreported_bytes + 2 * front->memory_limits.spare_bytes;
    return memory_is_short(front) && (int64_t)bytes > front->memory_limits.readable_bytes;
}

bool memory_is_full(const Front *front) {
    return (int64_t)front->memory_use.unreported_bytes > front->memory_limits.readable_bytes;
}

/* -- replies that are still in a lane ------------------------------------------------------------------- */

bool reply_charge(Front *front, Reply *reply, size_t size) {
    if (reply->client == NULL)
        return true;
    if (!reply->is_done && reply->client->gone)
        reply_drop(front, reply);
    if (reply->is_done)
        return false;
    reply->client->reply_bytes += reply->size + size - reply->charged;
    reply->charged = reply->size + size; /* with the skipped replies before it */
    client_report_growth(front, reply->client);
    return true;
}

void lane_discard(Lane *lane, size_t size) {
    char *start = lane_text(lane, lane->scanned);
    const char *end = buffer_start(&lane->received) + buffer_size(&lane->received);
    memmove(start, start + size, (size_t)(end - start) - size);
    lane->received.end -= size;
}

/* -- the read window (cluster/front/session/read_window.py) --------------------------------------------- */

bool client_may_send_read(const Front *front, const Client *client) {
    if (client->large_reply_bytes > 0)
        return client->inflight <= client->read_window && !memory_is_short(front);
    return client->inflight <= client->read_window ||
           front->memory_use.extra_reads < front->memory_limits.extra_reads;
}

size_t client_expected_reply_bytes(const Client *client) {
    bool is_new = client->inflight == 0 && client->read_window < NEW_CLIENT_WINDOW;
    return client->large_reply_bytes > 0 ? client->large_reply_bytes : is_new ? NEW_CLIENT_REPLY_BYTES : 0;
}

void client_count_command(Front *front, Client *client, const Request *request) {
    client->command_bytes += request->bytes.size;
    bool is_extra = !request->writes && client->inflight > client->read_window + 1;
    size_t expected = request->writes ? WRITE_COPIES * request->bytes.size : client->large_reply_bytes;
    client->extra_reads += is_extra;
    front->memory_use.extra_reads += is_extra;
    client->expected_bytes += expected;
    front->memory_use.expected_bytes += expected;
}

void client_count_answer(Front *front, Client *client) {
    if (client->inflight == 1) {
        front->memory_use.extra_reads -= client->extra_reads;
        front->memory_use.expected_bytes -= client->expected_bytes;
        client->command_bytes = client->expected_bytes = client->extra_reads = 0;
    } else if (client->command_bytes + client->expected_bytes >= GROWTH_BYTES_MIN) {
        size_t finished = client->expected_bytes / client->inflight;
        client->expected_bytes -= finished;
        front->memory_use.expected_bytes -= finished;
        client->command_bytes -= client->command_bytes / client->inflight;
    }
}

bool client_may_send_command(const Front *front, const Client *client) {
    return client->command_bytes < GROWTH_BYTES_MIN ||
           (client->command_bytes < front->memory_limits.window_bytes && !memory_is_short(front));
}

void client_adapt_window(const Front *front, Client *client, size_t reply_size) {
    size_t bytes_max = front->memory_limits.window_bytes, reads = client->read_window + 1;
    reads += reads < buffer_limits.inflight_max;
    if (reply_size * reads > bytes_max)
        reads = reply_size < bytes_max ? bytes_max / reply_size : 1;
    client->read_window = (uint32_t)reads - 1;
    client->large_reply_bytes = reply_size >= LARGE_REPLY_BYTES ? reply_size : 0;
}

/* -- unused capacity ------------------------------------------------------------------------------------ */

/* Return the whole pages from `start` to `end` to the kernel. They stay allocated, but lose their content. */
static void release_pages(const char *start, const char *end) {
    uintptr_t page = (uintptr_t)sysconf(_SC_PAGESIZE);
    uintptr_t first = ((uintptr_t)start + page - 1) / page * page, last = (uintptr_t)end / page * page;
    if (first < last)
        madvise((void *)first, last - first, MADV_DONTNEED);
}

/* The reply stays in the lane until the next ROLE, and the memory budget no longer counts it. */
void lane_release_unwanted(const Lane *lane, const Reply *reply) {
    const char *text = lane_text(lane, reply->position);
    if (reply->is_done && reply->progress == PROGRESS_NONE && reply->size >= LARGE_REPLY_BYTES)
        release_pages(text, text + reply->size);
}

/* `buffer_reserve` would move all replies at once, so that they would be in memory twice. */
void lane_make_room(const Front *front, Lane *lane, size_t size) {
    Buffer *received = &lane->received;
    size_t step = front->memory_limits.spare_bytes + 1, held = buffer_size(received);
    if (held < step || received->capacity - received->end >= size)
        return;
    if (received->begin < held) {
        received->capacity *= 2;
        received->data = reallocate(received->data, received->capacity);
        return;
    }
    for (size_t at = 0; at < held; at += step) {
        const char *piece = buffer_start(received) + at;
        size_t piece_size = held - at < step ? held - at : step;
        memcpy(received->data + at, piece, piece_size);
        release_pages(piece, piece + piece_size);
    }
    received->begin = 0;
    received->end = held;
}

/* A lane may hold the whole budget, and deliver it in one turn. Its replies would then be in memory twice. */
void lane_take_delivered(const Front *front, Lane *lane, size_t size) {
    Buffer *received = &lane->received;
    size_t step = front->memory_limits.spare_bytes + 1, before = received->begin;
    buffer_take(received, size);
    if (received->begin >= step && received->begin / step > before / step) {
        release_pages(received->data, buffer_start(received));
        release_pages(received->data + received->end, received->data + received->capacity);
    }
}

static void shrink(Buffer *buffer, size_t kept) {
    if (buffer->capacity <= kept || buffer_size(buffer) > buffer->capacity / 4 || buffer->references != NULL)
        return;
    Buffer smaller = {0};
    append_slice(&smaller, buffer_slice(buffer));
    buffer_free(buffer);
    *buffer = smaller;
}

void client_compact_input(const Front *front, Client *client) {
    if (!may_compact(&client->input) || !memory_is_short(front))
        return;
    Buffer smaller = {0};
    buffer_reserve(&smaller, buffer_size(&client->input) + 2 * COMPACTED_BYTES_MIN);
    append_slice(&smaller, buffer_slice(&client->input));
    buffer_free(&client->input);
    client->input = smaller;
}

static void shrink_wire(const Wire *wire, size_t kept) {
    if (wire->stream != NULL)
        shrink(&wire->stream->received, kept);
    wire_shrink_tls(wire);
}

static void shrink_lane(Lane *lane, size_t kept) {
    shrink(&lane->out, kept);
    shrink(&lane->received, kept);
    shrink(&lane->pushes, kept);
    shrink(&lane->gathered.commands, kept);
    shrink(&lane->replies.queue, kept);
    if (lane->replies.left == lane->replies.queued) /* the last batch is needed only for its replies */
        buffer_clear(&lane->last_batch.commands);
    shrink(&lane->last_batch.commands, kept);
    shrink_wire(&lane->wire, kept);
}

static void shrink_client(Client *client, size_t kept) {
    shrink(&client->input, kept);
    shrink(&client->out, kept);
    shrink(&client->transaction.commands, kept);
    shrink(&client->watch.commands, kept);
    shrink_wire(&client->wire, kept);
    if (client->dedicated != NULL)
        shrink_lane(client->dedicated, kept);
    for (uint32_t place = 0; place < upstream_places(client); place++)
        if (upstream_at(client, place) != NULL) {
            shrink_lane(&upstream_at(client, place)->lane, kept);
            shrink(&upstream_at(client, place)->for_python, kept);
        }
    shrink(&client->sharded.commands, kept);
    shrink(&client->sharded.records, kept);
    shrink(&client->sharded.parts, kept);
    shrink(&client->sharded.returned, kept);
    for (uint32_t shard = 0; shard < client->sharded.links_count; shard++)
        shrink(&client->sharded.links[shard].replies, kept);
}

void client_shrink_buffers(Client *client) { shrink_client(client, CAPACITY_KEPT); }

static size_t wire_capacity(const Wire *wire) {
    return wire->stream != NULL ? wire->stream->received.capacity : 0;
}

static size_t lane_capacity(const Lane *lane) {
    return lane->out.capacity + lane->received.capacity + lane->gathered.commands.capacity +
           lane->last_batch.commands.capacity + lane->replies.queue.capacity + wire_capacity(&lane->wire);
}

/* Return whether the client's main buffers have more capacity than its share of the uncounted memory. */
static bool exceeds_share(const Front *front, const Client *client) {
    size_t share = uncounted_share(front);
    if (share >= AMPLE_SHARE_BYTES * upstream_places(client))
        return false;
    size_t size = (client->input.capacity + client->out.capacity) * (client->wire.tls != NULL ? 2 : 1);
    size += client->transaction.commands.capacity + client->sharded.commands.capacity +
            wire_capacity(&client->wire);
    if (client->dedicated != NULL)
        size += lane_capacity(client->dedicated);
    for (uint32_t place = 0; place < upstream_places(client); place++) {
        const Upstream *upstream = upstream_at(client, place);
        size += upstream != NULL ? lane_capacity(&upstream->lane) + upstream->for_python.capacity : 0;
    }
    return size > share;
}

/* Many clients may transfer much within one sweep, and the memory budget counts no unused capacity. */
void client_limit_capacity(const Front *front, Client *client) {
    if (exceeds_share(front, client))
        shrink_client(client, 0);
    else if (client->out.capacity > CAPACITY_BYTES_MAX || client->input.capacity > CAPACITY_BYTES_MAX ||
             client->reported_bytes > CAPACITY_BYTES_MAX)
        client_shrink_buffers(client);
}

void front_shrink_buffers(Front *front) {
    buffer_free(&front->upstreams.last_messages);
    for (uint32_t place = 0; place < front->clients_capacity; place++) {
        Client *client = front->clients[place];
        if (client != NULL)
            shrink_client(client, exceeds_share(front, client) ? 0 : CAPACITY_KEPT);
        if (client != NULL && client->out.references != NULL) /* its part grows as other subscribers finish */
            client_report_growth(front, client);
    }
}
