/* Answers commands from the reply cache, in order with the replies to the client's commands in flight. */

#include "front.h"

/* Limits for each client. Beyond them, its next command goes to Python. */
enum { WAITING_BYTES_MAX = 4 << 10, NAME_COMMANDS_BYTES_MAX = 1 << 10 };

/* The header of a reply in `Client.cached_replies`. */
typedef struct {
    uint64_t sequence; /* the reply is due when `client->answered` has this value */
    size_t size;
} WaitingReply;

static bool is_equal(Slice one, Slice other) {
    return one.size == other.size && memcmp(one.data, other.data, one.size) == 0;
}

CachedReply *reply_cache_place(ReplyCache *cache, Slice greeting, Slice command) {
    uint64_t hash = key_hash(command.data, command.size) + 31 * key_hash(greeting.data, greeting.size);
    for (size_t place = hash >> 16;; place++) {
        CachedReply *cached = &cache->places[place % CACHED_REPLIES_MAX];
        if (cached->spec == NULL ||
            (is_equal(cached->command, command) && is_equal(cached->greeting, greeting)))
            return cached;
    }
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
    if (request->bytes.size > CACHED_COMMAND_BYTES_MAX || !may_use_cache(front, client))
        return false;
    CachedReply *cached = reply_cache_place(&front->cache, buffer_slice(&client->greeting), request->bytes);
    if (cached->spec == NULL || buffer_size(&client->cached_replies) > WAITING_BYTES_MAX ||
        (cached->sets_name && buffer_size(&client->name_commands) > NAME_COMMANDS_BYTES_MAX))
        return false;
    /* The leader must learn a new name. Forwarded reads may be sent again, which would reorder replies. */
    bool has_upstream = client->upstreams[UPSTREAM_COMMANDS] != NULL || client->sharded.links_count > 0;
    if (has_upstream && (cached->sets_name || client->inflight > 0))
        return false;
    if (cached->sets_name)
        append_slice(&client->name_commands, request->bytes);
    if (client->inflight == 0) {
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
