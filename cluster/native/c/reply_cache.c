/* Answers commands from the reply cache, in order with the replies to the client's commands in flight. */

#include "forward.h"
#include "system.h"

#include <inttypes.h>
#include <stdio.h>

enum { WAITING_BYTES_MAX = 4 << 10 }; /* for each client; beyond it, the next command goes to Python */

/* The header of a reply in `Client.cached_replies`. */
typedef struct {
    uint64_t sequence; /* the reply is due when `client->answered` has this value */
    size_t size;
} WaitingReply;

CachedReply *reply_cache_place(ReplyCache *cache, Slice greeting, Slice command) {
    uint64_t hash = key_hash(command.data, command.size) + 31 * key_hash(greeting.data, greeting.size);
    for (size_t place = hash >> 16;; place++) {
        CachedReply *cached = &cache->places[place % CACHED_REPLIES_MAX];
        if (cached->spec == NULL ||
            (slices_are_equal(cached->command, command) && slices_are_equal(cached->greeting, greeting)))
            return cached;
    }
}

CachedReply *reply_cache_find_login(ReplyCache *cache, Slice greeting, Slice command) {
    char padded[CACHED_COMMAND_BYTES_MAX] = {0};
    CachedReply *found = NULL;
    if (command.size > sizeof padded)
        return NULL;
    memcpy(padded, command.data, command.size);
    for (CachedReply *cached = cache->logins; cached < cache->logins + cache->logins_count; cached++) {
        volatile uint8_t difference = cached->command.size != command.size; /* so the loop cannot end early */
        for (size_t at = 0; at < cached->command.size; at++)
            difference |= (uint8_t)(cached->command.data[at] ^ padded[at]);
        if (difference == 0 && slices_are_equal(cached->greeting, greeting))
            found = cached;
    }
    return found;
}

static CachedReply *find_reply(ReplyCache *cache, Slice greeting, const Request *request) {
    if (request->count > 0 && (slice_is(request->args[0], "auth") || slice_is(request->args[0], "hello")))
        return reply_cache_find_login(cache, greeting, request->bytes);
    CachedReply *cached = reply_cache_place(cache, greeting, request->bytes);
    return cached->spec != NULL ? cached : NULL;
}

static bool sets_any_field(const RecordChange *change) {
    for (int field = 0; field < CLIENT_FIELDS; field++)
        if (change->fields[field].data != NULL)
            return true;
    return false;
}

/* Return whether C can repeat a command with the effect `change` for this client now. */
static bool may_apply_change(const Front *front, const Client *client, const RecordChange *change) {
    bool is_login = change->fields[FIELD_PASSWORD].data != NULL;
    if (client->needs_login && !is_login)
        return false;
    /* The time of the turn would not do, because the login may have been sent after the turn began. */
    if (is_login && is_router(front) && now_us() >= front->admission.login_lease_end_us)
        return false;
    bool has_upstream = client->upstreams[UPSTREAM_COMMANDS] != NULL || client->sharded.links_count > 0;
    bool may_be_stale = is_forwarder(front) && forward_is_paused(front); /* the users may have changed */
    if (change->greeting.data != NULL) /* the client's own connections would have to change too */
        return client->lacks_session && client->inflight == 0 && !client_needs_session(client) &&
               !has_upstream && !may_be_stale;
    /* The leader must learn a new name. Forwarded reads may be sent again, which would reorder replies. */
    return !has_upstream || (client->inflight == 0 && !sets_any_field(change));
}

void client_apply_change(Client *client, const RecordChange *change) {
    client_record_apply(&client->record, change);
    if (change->fields[FIELD_USER].data != NULL) {
        client->needs_login = change->fields[FIELD_USER].size == 0;
        client->has_new_login = !client->needs_login;
    }
    if (change->greeting.data != NULL) {
        buffer_clear(&client->greeting);
        append_slice(&client->greeting, change->greeting);
        client->may_not_transact = change->may_not_transact;
        client->shared_lane = 0;
    }
}

static void send_with_client_id(Front *front, Client *client, const CachedReply *cached) {
    char line[32];
    int size = snprintf(line, sizeof line, ":%" PRIu64 "\r\n", client->record.id);
    client_send(front, client, cached->reply.data, cached->id_at);
    client_send(front, client, line, (size_t)size);
    client_send(front, client, cached->reply.data + cached->id_at, cached->reply.size - cached->id_at);
}

/* Return whether the node and the client are in the state in which Python gave the cached replies. */
static bool may_use_cache(const Front *front, const Client *client) {
    const Policy *policy = &front->policy;
    if (front->route == ROUTE_NONE || front->broken || policy->holds_commands || policy->may_be_busy ||
        policy->is_unavailable)
        return false;
    if (client->has_settings) /* the reply to PING must follow all earlier invalidations */
        return false;
    return !client->is_restricted && !client->transaction.is_open && !client->watch.is_lost;
}

bool maybe_answer_from_cache(Front *front, Client *client, Request *request) {
    if (request->count > 0 && slice_is(request->args[0], "azimuth.open"))
        return may_use_cache(front, client) && opening_maybe_answer(front, client, request);
    if (request->bytes.size > CACHED_COMMAND_BYTES_MAX || !may_use_cache(front, client))
        return false;
    CachedReply *cached = find_reply(&front->cache, buffer_slice(&client->greeting), request);
    if (cached == NULL || buffer_size(&client->cached_replies) > WAITING_BYTES_MAX ||
        !may_apply_change(front, client, &cached->change))
        return false;
    client_apply_change(client, &cached->change);
    if (cached->id_at > 0) {
        INVARIANT(client->lacks_session && client->inflight == 0,
                  "C knows the id, and need not delay the reply");
        send_with_client_id(front, client, cached);
    } else if (client->inflight == 0) {
        client_send(front, client, cached->reply.data, cached->reply.size);
    } else {
        WaitingReply waiting = {client->answered + client->inflight, cached->reply.size};
        buffer_append(&client->cached_replies, &waiting, sizeof waiting);
        append_slice(&client->cached_replies, cached->reply);
    }
    cached->calls++;
    request->spec = cached->spec;
    return true;
}

void send_cached_replies(Front *front, Client *client) {
    Buffer *replies = &client->cached_replies;
    for (WaitingReply waiting; buffer_size(replies) > 0;) {
        memcpy(&waiting, buffer_start(replies), sizeof waiting);
        if (waiting.sequence > client->answered)
            return;
        client_send(front, client, buffer_start(replies) + sizeof waiting, waiting.size);
        buffer_take(replies, sizeof waiting + waiting.size);
    }
}
