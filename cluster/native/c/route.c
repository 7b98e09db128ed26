/* Decides whether this node may run a command in C now. It is `Clients.route` (cluster/node/clients/manager.py) without
   the waiting and the redirects, which are left to Python. */

#include "forward.h"

/* Return whether a replica may run the request. A command with keys needs READONLY. A script outside a transaction may
   be tried, because the replica's engine refuses its writes. It does not refuse PUBLISH (`Scripts.may_publish`). */
static bool runs_on_replica(const Client *client, const Request *request) {
    bool is_tried = client->readonly && request->spec->flags & COMMAND_RUNS_SCRIPT && !client->transaction.is_open;
    if (is_tried && request->script != NULL)
        is_tried = !request->script->mentions_publish && find_word(request->args, request->count, 3, "publish") == 0 &&
                   find_word(request->args, request->count, 3, "spublish") == 0;
    return (!request->writes || is_tried) && (client->readonly || request->slot == NO_SLOT);
}

bool serves_keys(const Front *front, const Request *request) {
    for (int at = 1; request->slot == SEVERAL_SLOTS && at < request->count; at++)
        if (!has_slot(front->served, key_slot(request->args[at].data, request->args[at].size)))
            return false;
    return request->slot < 0 || has_slot(front->served, request->slot);
}

HandoffReason route_request(const Front *front, const Client *client, const Request *request) {
    bool needs_session = front->route != ROUTE_PRIMARY && !is_router(front);
    if (front->route == ROUTE_NONE || front->broken || (client->lacks_session && needs_session))
        return REASON_UNAVAILABLE;
    if (front->policy.holds_commands || client->record.received_us >= front->policy.held_from_us)
        return REASON_HELD;
    if (front->policy.holds_writes && request->writes)
        return REASON_HELD;
    if (front->policy.holds_writes && client->id_of_command.number > 0)
        return REASON_HELD; /* Python decides whether the reply to a read is logged */
    if (client->is_restricted || ((client->may_not_transact || client->has_failed_watch) && request->spec->kind != KIND_DATA))
        return REASON_COMMAND;
    if (front->route == ROUTE_LEADER && client->inflight == 0 && is_queued_only(client, request))
        return REASON_NONE;
    if (front->route == ROUTE_LEADER)
        return may_forward(front, client) ? REASON_NONE : REASON_CONNECTING;
    if (front->route == ROUTE_SHARDS)
        return sharding_check(front, client, request);
    if (client->upstreams[UPSTREAM_COMMANDS] != NULL)
        return REASON_UNAVAILABLE; /* the former leader may still have the client's commands, or its WATCH */
    if (front->route == ROUTE_REPLICA && !runs_on_replica(client, request))
        return REASON_SLOT;
    if (front->route == ROUTE_REPLICA && request->spec->kind == KIND_WATCH)
        return REASON_TRANSACTION; /* Python can take over only a primary's lane */
    if (front->policy.holds_scripts && request->spec->flags & COMMAND_RUNS_SCRIPT)
        return REASON_SCRIPT;
    if (front->policy.holds_listings && request->spec->flags & COMMAND_LISTS_KEYS)
        return REASON_COMMAND;
    if (request->slot == NO_SLOT && starts_with(request->args[0], "PUBLIsH"))
        return REASON_COMMAND; /* Python changes this spelling, which marks a relayed message */
    if (front->policy.holds_publishers &&
        (request->spec->flags & COMMAND_RUNS_SCRIPT || slice_is(request->args[0], "publish")))
        return REASON_BACKLOG;
    if (front->gathered_bytes > buffer_limits.backlog_bytes_max ||
        front->parked_bytes > buffer_limits.backlog_bytes_max)
        return REASON_BACKLOG;
    return serves_keys(front, request) ? REASON_NONE : REASON_SLOT;
}
