/* Opens and closes upstreams, and passes their bytes between the connection, C and Python. */

#include "forward.h"
#include "system.h"

static const uint64_t PLACE_MASK = (uint64_t)(UPSTREAM_PLACES - 1) << UPSTREAM_PLACE_SHIFT;
_Static_assert(UPSTREAM_PLACES == 1 << (31 - UPSTREAM_PLACE_SHIFT), "the places use all bits below the mark of proxy.c");

uint32_t upstream_places(const Client *client) { return UPSTREAM_SHARD + client->sharded.links_count; }

Upstream *upstream_at(const Client *client, uint32_t place) {
    if (place < UPSTREAM_SHARD)
        return client->upstreams[place];
    return place < upstream_places(client) ? client->sharded.links[place - UPSTREAM_SHARD].upstream : NULL;
}

/* Return where the upstream is stored in its client. */
static Upstream **storage_of(const Upstream *upstream) {
    Client *client = upstream->client;
    return upstream->kind == UPSTREAM_SHARD ? sharding_add_link(client, upstream->shard) : &client->upstreams[upstream->kind];
}

Upstream *upstream_open(Client *client, uint32_t place, uint64_t leader) {
    Upstream *upstream = allocate_zeroed(sizeof *upstream);
    INVARIANT((client->id & PLACE_MASK) == 0, "a client's id leaves room for the places of its upstreams");
    upstream->id = client->id | (uint64_t)place << UPSTREAM_PLACE_SHIFT;
    upstream->kind = place < UPSTREAM_SHARD ? (UpstreamKind)place : UPSTREAM_SHARD;
    upstream->shard = place - upstream->kind;
    upstream->client = client;
    upstream->leader = leader;
    upstream->lane.wire.socket = -1;
    return *storage_of(upstream) = upstream;
}

void upstream_close(Front *front, Upstream *upstream, const LostReplies *lost) {
    Lane *lane = &upstream->lane;
    *storage_of(upstream) = NULL;
    message_reads_release(front, upstream);
    partial_message_release(upstream);
    if (upstream->kind == UPSTREAM_COMMANDS)
        forward_on_lost(front, upstream, lost);
    else if (upstream->kind == UPSTREAM_SHARD)
        sharding_on_lost(front, upstream);
    buffer_free(&lane->out);
    buffer_free(&lane->received);
    buffer_free(&lane->gathered.commands);
    buffer_free(&lane->replies.queue);
    buffer_free(&upstream->for_python);
    buffer_free(&upstream->position);
    free(upstream);
}

Upstream *upstream_find(const Front *front, uint64_t id) {
    Client *client = client_find(front, id & ~PLACE_MASK);
    return client != NULL ? upstream_at(client, (uint32_t)((id & PLACE_MASK) >> UPSTREAM_PLACE_SHIFT)) : NULL;
}

Upstream *upstream_next(const Front *front, Buffer *ids) {
    Upstream *upstream = NULL;
    for (; upstream == NULL && buffer_size(ids) > 0; buffer_take(ids, sizeof(uint64_t)))
        upstream = upstream_find(front, *(uint64_t *)buffer_start(ids));
    return upstream;
}

void upstream_note(Front *front, Upstream *upstream) {
    if (!upstream->is_noted)
        buffer_append(&front->upstreams.noted, &upstream->id, sizeof upstream->id);
    upstream->is_noted = true;
    if (upstream->client->lacks_session) /* the data thread may close the upstream before Python looks at it */
        client_has_events(front, upstream->client);
}

void upstream_flush_later(Front *front, Upstream *upstream) {
    if (!upstream->lane.must_flush)
        buffer_append(&front->upstreams.to_flush, &upstream->id, sizeof upstream->id);
    upstream->lane.must_flush = true;
}

void upstream_send(Front *front, Upstream *upstream, const char *data, size_t size) {
    if (upstream->has_ended)
        return;
    if (size > 0 && buffer_size(&upstream->lane.out) == 0)
        upstream->progress_us = turn_us();
    buffer_append(&upstream->lane.out, data, size);
    upstream_flush_later(front, upstream);
}

void upstream_pass_to_python(Front *front, Upstream *upstream, size_t size) {
    Lane *lane = &upstream->lane;
    buffer_append(&upstream->for_python, buffer_start(&lane->received), size);
    buffer_take(&lane->received, size);
    lane->received_before += size;
    upstream_note(front, upstream);
}

void upstream_on_data(Front *front, Upstream *upstream) {
    if (front->zone.is_on && buffer_size(&upstream->lane.received) > 0)
        zone_on_data(front, upstream);
    if (upstream->kind == UPSTREAM_SUBSCRIPTIONS)
        pubsub_deliver(front, upstream->client);
    else if (!upstream->has_ended)
        forward_on_replies(front, upstream);
    client_report_growth(front, upstream->client);
}

void upstream_end(Front *front, Upstream *upstream) {
    upstream->has_ended = true;
    buffer_clear(&upstream->lane.out);
    if (upstream->kind == UPSTREAM_SUBSCRIPTIONS) {
        pubsub_deliver(front, upstream->client); /* reports the end after the last message */
    } else {
        upstream->reports_end = true;
        upstream_note(front, upstream);
    }
}
