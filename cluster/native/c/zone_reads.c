/* A router's side of the reads in its own zone (zone_reads.h): which node gets a read, the confirmations,
   and the return of a failed run. sharding.c sends a run's parts, and delivers their replies. */

#include "forward.h"
#include "system.h"
#include "zone_waiting.h"

enum {
    ZONE_WAIT_US = 100000,      /* for a confirmation, a connection to a replica, and the replica's reply */
    REPLICA_RETRY_US = 1000000, /* between a client's attempts to connect to a replica */
    REFRESH_US = 100000,        /* between the confirmations that no read waits for */
    EXPIRY_MARGIN_MS = 1000,    /* a key that expires sooner is read at the primary */
};

/* -- positions ------------------------------------------------------------------------------------------ */

static ZoneShard *shard_of_node(ZoneReads *zone, uint64_t node) {
    uint16_t shard_plus_one = node < ZONE_NODES_MAX ? zone->nodes[node].shard_plus_one : 0;
    return shard_plus_one > 0 ? &zone->shards[shard_plus_one - 1] : NULL;
}

void zone_forget_positions(ZoneReads *zone, const ZoneShard *known) {
    zone->unknown_until = zone->last_request;
    for (ZoneShard *shard = zone->shards; shard < zone->shards + zone->shards_count; shard++)
        if (shard != known)
            shard->unknown_until = zone->last_request;
}

/* Return whether a subscriber's data may hold a message, unlike the batches that only advance its position.
 */
static bool may_have_message(Slice data) {
    Slice items[3];
    int count = 0;
    long size = command_length(data.data, data.size, items, 3, &count);
    return size != (long)data.size || count != 2 || !slice_is(items[0], BATCH_NAME);
}

void zone_on_data(Front *front, const Upstream *upstream) {
    const Stream *stream = upstream->lane.wire.stream;
    const Multiplexer *multiplexer = stream != NULL ? stream->multiplexer : NULL;
    ZoneShard *shard = shard_of_node(&front->zone, upstream->leader);
    if (shard == NULL || multiplexer == NULL || !multiplexer->has_position)
        zone_forget_positions(&front->zone, NULL);
    else if (multiplexer->position > shard->position)
        shard->position = multiplexer->position;
    if (upstream->kind == UPSTREAM_SUBSCRIPTIONS && front->route == ROUTE_SHARDS &&
        may_have_message(buffer_slice(&upstream->lane.received)))
        zone_forget_positions(&front->zone, shard); /* any other shard may have relayed the message */
    if (upstream->is_at_replica)
        upstream->client->sharded.links[upstream->shard].active_us = turn_us();
}

static void want_confirmation(ZoneShard *shard) {
    shard->wants_confirmation = true;
    if (shard->awaited_us == 0)
        shard->awaited_us = turn_us();
}

void zone_maybe_request(Front *front, Multiplexer *multiplexer) {
    ZoneReads *zone = &front->zone;
    ZoneShard *shard = shard_of_node(zone, multiplexer->node);
    if (shard == NULL || !shard->wants_confirmation || shard->primary != multiplexer->node ||
        !multiplexer->has_position)
        return;
    zone->last_request = turn_us() > zone->last_request ? turn_us() : zone->last_request + 1;
    shard->requested = zone->last_request;
    shard->wants_confirmation = false;
    multiplexer_request_confirmation(multiplexer, (uint64_t)shard->requested, zone->lease_us > 0);
}

void zone_take_confirmation(Front *front, Multiplexer *multiplexer) {
    ZoneShard *shard = shard_of_node(&front->zone, multiplexer->node);
    int64_t request = (int64_t)multiplexer->request;
    multiplexer->request = 0;
    if (shard == NULL || shard->primary != multiplexer->node || request <= shard->confirmed)
        return;
    shard->is_unconfirmed = multiplexer->time_ms == 0;
    shard->awaited_us = request < shard->requested || shard->wants_confirmation ? turn_us() : 0;
    if (!shard->is_unconfirmed) {
        shard->confirmed = request;
        shard->leased = multiplexer->is_lease ? request : shard->leased;
        shard->primary_time_ms = multiplexer->time_ms;
        shard->position = multiplexer->position > shard->position ? multiplexer->position : shard->position;
    }
    wake_waiting(front, &front->zone.waiting);
}

/* -- choosing the node ---------------------------------------------------------------------------------- */

bool zone_is_in_run(const Client *client) { return client->inflight > 0 && client->zone.is_in_run; }

bool is_read_for_replicas(const Client *client, const Request *request) {
    return request->spec->flags & COMMAND_READS_AT_REPLICAS && !request->blocks &&
           request->bytes.size <= ZONE_READ_BYTES_MAX && !client->transaction.is_open && !is_watching(client);
}

static bool has_unanswered(const Upstream *upstream) {
    return upstream != NULL && upstream->lane.replies.left < upstream->lane.replies.queued;
}

static Upstream *primary_upstream(const Front *front, const Client *client, uint16_t shard) {
    return upstream_at(client, front->route == ROUTE_SHARDS ? UPSTREAM_SHARD + shard : UPSTREAM_COMMANDS);
}

static Upstream *replica_upstream(const Client *client, const ZoneShard *shard) {
    return shard->replica_link == NO_SHARD ? NULL : upstream_at(client, UPSTREAM_SHARD + shard->replica_link);
}

static bool is_usable(const Upstream *upstream, const ZoneShard *shard) {
    return upstream != NULL && upstream->is_at_replica && !upstream->has_ended &&
           upstream->leader == shard->replica;
}

/* Return why a replica cannot get the client's reads for the shard, or FALLBACK_NONE. The client must have a
   connection to the primary too, which checks that it may stay and takes the reads that fail. */
static Fallback find_obstacle(const Front *front, const Client *client, uint16_t index) {
    const ZoneShard *shard = &front->zone.shards[index];
    const Upstream *primary = primary_upstream(front, client, index);
    if (shard->replica == 0)
        return FALLBACK_NO_REPLICA;
    if (primary == NULL || primary->has_ended || primary->next_number == 0 || primary->awaits_opening)
        return FALLBACK_CONNECTING;
    return shard->is_unconfirmed ? FALLBACK_UNCONFIRMED : FALLBACK_NONE;
}

/* Ask Python for the client's connection to the shard's replica, and return whether to wait for it. */
static bool should_await_connection(Front *front, Client *client, uint16_t index) {
    uint16_t place = front->zone.shards[index].replica_link;
    bool is_missing = *sharding_add_link(client, place) == NULL;
    ShardLink *link = &client->sharded.links[place];
    if (is_missing && (link->wanted_us == 0 || turn_us() - link->wanted_us >= REPLICA_RETRY_US)) {
        uint64_t wanted[] = {client->id, index};
        buffer_append(&front->zone.wanted, wanted, sizeof wanted);
        link->wanted_us = turn_us();
    }
    return turn_us() - link->wanted_us < ZONE_WAIT_US;
}

/* Return the request after which a confirmation must have been requested for the client's next read. The
   reads of a pipeline share it, unless a read must see something that has happened since: data without a
   position, a slot move, or in the total order the end of the client's commands for another shard. */
static int64_t update_mark(const Front *front, Client *client, const Request *request) {
    ZoneClient *state = &client->zone;
    bool is_first_try = state->marked_at != input_offset(client) + 1;
    bool may_follow_other_shard =
        front->route == ROUTE_SHARDS && front->shards.keeps_total_order && client->inflight == 0;
    if (input_offset(client) + request->bytes.size > state->marked_until ||
        state->mark < front->zone.moved_until ||
        (is_first_try && (may_follow_other_shard || state->mark < front->zone.unknown_until))) {
        state->mark = front->zone.last_request;
        state->marked_until = client->record.bytes_in;
    }
    state->marked_at = input_offset(client) + 1;
    return state->mark;
}

/* Return whether the shard's position covers all that the client's next read must see. If it does not,
   request a confirmation. */
static bool is_position_current(Front *front, Client *client, ZoneShard *shard, const Request *request) {
    ZoneReads *zone = &front->zone;
    if (zone->layout != front->shards.layout) { /* a slot may have been written at another shard */
        zone->layout = front->shards.layout;
        zone->moved_until = zone->last_request;
    }
    bool is_complete = shard->confirmed > shard->unknown_until && shard->confirmed > zone->moved_until;
    if (is_complete && shard->leased != 0 && now_us() - shard->leased < zone->lease_us)
        return true;
    int64_t mark = update_mark(front, client, request);
    if (shard->confirmed > mark)
        return true;
    if (shard->requested <= mark)
        want_confirmation(shard);
    return false;
}

static uint16_t shard_of_key(const Front *front, const Request *request, int at) {
    int slot = request->slot == NO_SLOT ? 0 : request->slot;
    return front->shards
        .owners[slot == SEVERAL_SLOTS ? key_slot(request->args[at].data, request->args[at].size) : slot];
}

static bool goes_to_replica(const Front *front, const Client *client, uint16_t index) {
    const ZoneShard *shard = &front->zone.shards[index];
    return find_obstacle(front, client, index) == FALLBACK_NONE &&
           is_usable(replica_upstream(client, shard), shard);
}

/* What the shards of one read need. */
typedef struct {
    bool has_replica;  /* a replica gets a part */
    bool is_early;     /* a part would overtake a read that another node of its shard has */
    bool lacks_state;  /* a connection or a confirmation is awaited */
    Fallback fallback; /* of a part for a primary in another zone */
} Survey;

static void survey_shard(Front *front, Client *client, uint16_t index, Survey *survey) {
    const ZoneShard *shard = &front->zone.shards[index];
    Fallback obstacle = find_obstacle(front, client, index);
    if (goes_to_replica(front, client, index)) {
        survey->has_replica = true;
        survey->is_early |= has_unanswered(primary_upstream(front, client, index));
    } else if (obstacle == FALLBACK_NONE && should_await_connection(front, client, index)) {
        survey->lacks_state = true;
    } else {
        survey->is_early |= zone_is_in_run(client) && has_unanswered(replica_upstream(client, shard));
        if (!shard->is_primary_local)
            survey->fallback = obstacle == FALLBACK_NONE ? FALLBACK_CONNECTING : obstacle;
    }
}

/* Return why the read must go to the primaries whatever the state of its shards, or FALLBACK_NONE. */
static Fallback find_own_obstacle(const Client *client, const Request *request) {
    if (input_offset(client) + request->bytes.size <= client->zone.fallback_until)
        return client->zone.fallback;
    return client->answered < client->zone.last_other ? FALLBACK_PIPELINE : FALLBACK_NONE;
}

ReadPlan zone_plan(Front *front, Client *client, Request *request) {
    bool is_in_run = zone_is_in_run(client);
    if (is_in_run && client->zone.has_run_failed)
        return READ_WAITS;
    if (!is_read_for_replicas(client, request) || client->zone.is_excluded || client->watch.is_lost)
        return is_in_run ? READ_WAITS : READ_AT_PRIMARY;
    int keys = request->slot == SEVERAL_SLOTS ? request->count - 1 : 1;
    Fallback own_obstacle = find_own_obstacle(client, request);
    Survey survey = {0};
    for (int at = 1; at <= keys; at++) {
        uint16_t index = shard_of_key(front, request, at);
        if (index == NO_SHARD)
            return is_in_run ? READ_WAITS : READ_AT_PRIMARY;
        if (own_obstacle == FALLBACK_NONE)
            survey_shard(front, client, index, &survey);
        else if (!front->zone.shards[index].is_primary_local)
            survey.fallback = own_obstacle;
    }
    request->fallback = survey.fallback;
    bool joins_run =
        survey.has_replica || (is_in_run && own_obstacle == FALLBACK_NONE && front->route == ROUTE_SHARDS);
    bool must_drain = client->inflight > 0 && (survey.is_early || joins_run != is_in_run ||
                                               (joins_run && sharding_must_wait(front, client, request)));
    for (int at = 1; at <= keys && survey.has_replica && !must_drain; at++) {
        uint16_t index = shard_of_key(front, request, at);
        if (goes_to_replica(front, client, index))
            survey.lacks_state |= !is_position_current(front, client, &front->zone.shards[index], request);
    }
    if (survey.lacks_state) {
        if (client->inflight == 0)
            note_delay(client, turn_us());
        wait_in_queue(&front->zone.waiting, client);
        return READ_WAITS;
    }
    return must_drain ? READ_WAITS : joins_run ? READ_IN_RUN : READ_AT_PRIMARY;
}

/* -- sending -------------------------------------------------------------------------------------------- */

uint16_t zone_maybe_send(Front *front, uint16_t index, Reply *reply, Slice command) {
    Client *client = reply->client;
    if (!client->zone.is_in_run || !goes_to_replica(front, client, index))
        return NO_SHARD;
    const ZoneShard *shard = &front->zone.shards[index];
    Upstream *upstream = replica_upstream(client, shard);
    const char *words = (const char *)memchr(command.data, '\n', command.size) + 1;
    int64_t primary_time_ms = shard->primary_time_ms + (turn_us() - shard->confirmed) / 1000;
    Buffer *wrapped = &front->translated.digests;
    buffer_clear(wrapped);
    append_header(wrapped, '*', (size_t)strtol(command.data + 1, NULL, 10) + REPLICA_READ_WORDS);
    append_text(wrapped, "$12\r\nAZIMUTH.READ\r\n");
    append_bulk_number(wrapped, shard->position);
    append_bulk_number(wrapped, (uint64_t)(primary_time_ms + EXPIRY_MARGIN_MS));
    append_bulk_number(wrapped, (uint64_t)upstream->protocol);
    buffer_append(wrapped, words, command.size - (size_t)(words - command.data));
    if (!has_unanswered(upstream))
        client->sharded.links[shard->replica_link].active_us = turn_us();
    forward_send(front, upstream, reply, buffer_slice(wrapped));
    return shard->replica_link;
}

void zone_on_sent(Front *front, Client *client, const Request *request) {
    ZoneClient *state = &client->zone;
    front->zone.fallbacks[request->fallback]++;
    if (!is_read_for_replicas(client, request))
        state->last_other = client->answered + client->inflight;
    if (state->delayed_at == input_offset(client) + 1 && client->inflight == 1)
        client->progress_us = state->delayed_since_us;
    if (state->is_in_run && client->inflight == 1)
        state->fallback = FALLBACK_ERROR; /* unless a reply gives another reason */
    if (state->is_in_run && !state->is_listed) {
        buffer_append(&front->zone.running, &client->id, sizeof client->id);
        state->is_listed = true;
    }
}

/* -- failures ------------------------------------------------------------------------------------------- */

static Fallback fallback_for(Slice error) {
    if (error.size == 0 || starts_with(error, "-TRYAGAIN unavailable") || starts_with(error, "-LOADING "))
        return FALLBACK_UNAVAILABLE;
    if (starts_with(error, "-TRYAGAIN behind"))
        return FALLBACK_BEHIND;
    if (starts_with(error, "-TRYAGAIN slot"))
        return FALLBACK_SLOT;
    return starts_with(error, "-TRYAGAIN expiry") ? FALLBACK_EXPIRY : FALLBACK_ERROR;
}

/* Send no more reads to the upstream's node, until Python chooses it again. */
static void avoid_replica(Front *front, const Upstream *upstream) {
    ZoneShard *shard = shard_of_node(&front->zone, upstream->leader);
    if (shard != NULL && shard->replica == upstream->leader) {
        shard->replica = 0;
        shard->has_failed = true;
    }
}

bool zone_accepts_reply(Front *front, const Upstream *upstream, Slice reply) {
    ZoneClient *state = &upstream->client->zone;
    bool is_final = upstream->is_at_replica ? reply.size > 0 && reply.data[0] != '-' : !may_be_refusal(reply);
    if (is_final)
        return true;
    Fallback fallback = upstream->is_at_replica ? fallback_for(reply) : FALLBACK_ERROR;
    if (fallback == FALLBACK_UNAVAILABLE || fallback == FALLBACK_BEHIND)
        avoid_replica(front, upstream);
    state->fallback = state->has_run_failed ? state->fallback : fallback;
    state->has_run_failed = true;
    return false;
}

void zone_on_run_returned(Client *client) {
    ZoneClient *state = &client->zone;
    state->has_run_failed = false;
    state->fallback_until = client->record.bytes_in;
    state->delayed_at = 0;
    note_delay(client, client->progress_us);
}

/* End the client's connections to the replicas that have been silent for too long. */
static void check_replies(Front *front, const Client *client) {
    const ShardedClient *sharded = &client->sharded;
    for (const ShardLink *link = sharded->links; link < sharded->links + sharded->links_count; link++)
        if (has_unanswered(link->upstream) && link->upstream->is_at_replica && !link->upstream->has_ended &&
            turn_us() - link->active_us >= ZONE_WAIT_US && !memory_is_full(front)) {
            avoid_replica(front, link->upstream);
            upstream_end(front, link->upstream);
        }
}

bool zone_on_tick(Front *front) {
    ZoneReads *zone = &front->zone;
    bool has_work = buffer_size(&zone->waiting) > 0;
    for (ZoneShard *shard = zone->shards; shard < zone->shards + zone->shards_count; shard++) {
        if (shard->awaited_us != 0 && turn_us() - shard->awaited_us >= ZONE_WAIT_US)
            shard->is_unconfirmed = true;
        bool is_due =
            (zone->lease_us > 0 || shard->is_unconfirmed) && turn_us() - shard->requested >= REFRESH_US;
        if (is_due && shard->replica != 0 && !shard->wants_confirmation) {
            want_confirmation(shard);
            has_work = true;
        }
    }
    for (size_t count = buffer_size(&zone->running) / sizeof(uint64_t); count > 0; count--) {
        Client *client = client_find(front, *(uint64_t *)buffer_start(&zone->running));
        buffer_take(&zone->running, sizeof(uint64_t));
        if (client != NULL && (client->zone.is_listed = zone_is_in_run(client))) {
            buffer_append(&zone->running, &client->id, sizeof client->id);
            check_replies(front, client);
        }
    }
    wake_waiting(front, &front->zone.waiting);
    return has_work || buffer_size(&front->upstreams.noted) > 0;
}

void zone_on_connected(Front *front, Upstream *upstream, int protocol) {
    upstream->is_at_replica = true;
    upstream->protocol = protocol;
    upstream->client->sharded.links[upstream->shard].wanted_us = 0;
    client_has_events(front, upstream->client);
}

void zone_on_lost(const Upstream *upstream) {
    ShardLink *link = &upstream->client->sharded.links[upstream->shard];
    if (link->wanted_us != 0) /* the replica has refused the client, whose reads need not wait any longer */
        link->wanted_us = turn_us() - ZONE_WAIT_US;
}

void zone_count(Front *front, uint64_t node, uint64_t reads, size_t bytes) {
    if (node < ZONE_NODES_MAX) {
        front->zone.nodes[node].reads += reads;
        front->zone.nodes[node].bytes += bytes;
    }
}
