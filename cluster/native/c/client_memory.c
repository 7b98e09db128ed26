/* Measures and limits the memory that C holds for each client. Python adds its own share, and decides which
   client to disconnect (cluster/node/clients/memory_budget.py). */

#include "forward.h"

enum {
    GROWTH_BYTES_MIN = 16 << 10, /* as in cluster/front/engine/memory_meter.py */
    WINDOW_BYTES = 16 << 20,     /* as in cluster/front/session/read_window.py, like the next */
    WINDOW_FIRST = 32,
    CAPACITY_KEPT = 16 << 10,
};

/* -- measuring ------------------------------------------------------------------------------------------ */

static size_t wire_memory(const Wire *wire) {
    return wire->stream != NULL ? buffer_size(&wire->stream->received) : 0;
}

static size_t upstream_memory(const Upstream *upstream) {
    if (upstream == NULL)
        return 0;
    const Lane *lane = &upstream->lane;
    return buffer_size(&lane->out) + buffer_size(&lane->received) + buffer_size(&lane->gathered.commands) +
           buffer_size(&upstream->for_python) + wire_memory(&lane->wire);
}

static size_t sharded_memory(const ShardedClient *sharded) {
    size_t size = buffer_size(&sharded->commands) + buffer_size(&sharded->returned);
    for (uint32_t shard = 0; shard < sharded->links_count; shard++)
        size += buffer_size(&sharded->links[shard].replies) + upstream_memory(sharded->links[shard].upstream);
    return size;
}

size_t client_memory(const Client *client) {
    return sharded_memory(&client->sharded) + buffer_size(&client->input) + buffer_size(&client->out) +
           client->reply_bytes + buffer_size(&client->transaction.commands) +
           buffer_size(&client->watch.commands) + wire_memory(&client->wire) +
           upstream_memory(client->upstreams[UPSTREAM_COMMANDS]) +
           upstream_memory(client->upstreams[UPSTREAM_SUBSCRIPTIONS]);
}

void client_report_growth(Front *front, Client *client) {
    size_t size = client_memory(client);
    if (size < client->reported_bytes + client->reported_bytes / 16 + GROWTH_BYTES_MIN)
        return;
    client->reported_bytes = size;
    if (!client->has_grown)
        buffer_append(&front->grown, &client->id, sizeof client->id);
    client->has_grown = true;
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

bool client_may_send_read(const Client *client) {
    return client->inflight < (client->read_window > 0 ? client->read_window : WINDOW_FIRST);
}

void client_adapt_window(Client *client, size_t reply_size) {
    size_t window = client->read_window > 0 ? client->read_window : WINDOW_FIRST;
    window += window < INFLIGHT_MAX;
    if (reply_size * window > WINDOW_BYTES)
        window = reply_size < WINDOW_BYTES ? WINDOW_BYTES / reply_size : 1;
    client->read_window = (uint32_t)window;
}

/* -- unused capacity ------------------------------------------------------------------------------------ */

static void shrink(Buffer *buffer) {
    if (buffer->capacity <= CAPACITY_KEPT || buffer_size(buffer) > buffer->capacity / 4)
        return;
    Buffer smaller = {0};
    append_slice(&smaller, buffer_slice(buffer));
    buffer_free(buffer);
    *buffer = smaller;
}

static void shrink_wire(const Wire *wire) {
    if (wire->stream != NULL)
        shrink(&wire->stream->received);
    wire_shrink_tls(wire);
}

static void shrink_lane(Lane *lane) {
    shrink(&lane->out);
    shrink(&lane->received);
    shrink(&lane->pushes);
    shrink(&lane->gathered.commands);
    shrink(&lane->replies.queue);
    if (lane->replies.left == lane->replies.queued) /* the last batch is needed only for its replies */
        buffer_clear(&lane->last_batch.commands);
    shrink(&lane->last_batch.commands);
    shrink_wire(&lane->wire);
}

static void shrink_client(Client *client) {
    shrink(&client->input);
    shrink(&client->out);
    shrink(&client->transaction.commands);
    shrink(&client->watch.commands);
    shrink_wire(&client->wire);
    if (client->dedicated != NULL)
        shrink_lane(client->dedicated);
    for (uint32_t place = 0; place < upstream_places(client); place++)
        if (upstream_at(client, place) != NULL) {
            shrink_lane(&upstream_at(client, place)->lane);
            shrink(&upstream_at(client, place)->for_python);
        }
    shrink(&client->sharded.commands);
    shrink(&client->sharded.returned);
    for (uint32_t shard = 0; shard < client->sharded.links_count; shard++)
        shrink(&client->sharded.links[shard].replies);
}

void front_shrink_buffers(Front *front) {
    for (uint32_t place = 0; place < front->clients_capacity; place++)
        if (front->clients[place] != NULL)
            shrink_client(front->clients[place]);
}
