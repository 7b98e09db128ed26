/* Keeps reads whose replies may be huge from delaying other clients.

   The engine sends a lane's replies in order, and their size is unknown until they arrive. So each greeting
   has a second shared lane, the *bulk lane*, for clients that have many reads in flight or have just got a
   huge reply. A client can change lanes only between two *rounds*, when it has nothing in flight. */

#include "front.h"

/* After a round with many reads, so that a client rarely waits to change lanes. */
enum { REMEMBERED_ROUNDS = 2 };

/* Return how many keys the request reads, roughly. EXEC stands for its transaction. */
static size_t count_reads(const Client *client, const Request *request) {
    if (request->spec->kind == KIND_EXEC)
        return client->reads.in_transaction;
    if (request->spec->kind != KIND_DATA || request->writes)
        return 0;
    KeyRange ranges[KEY_RANGES_MAX];
    if (request->spec->key_specs[0].last_key >= 0 ||
        find_keys(request->spec, request->args, request->count, ranges) < 1)
        return 1;
    return (size_t)(ranges[0].last - ranges[0].first) + 1;
}

static bool is_queued(const Client *client, const Request *request) {
    return client->transaction.is_open && request->spec->kind != KIND_EXEC;
}

static bool has_many_reads(const Client *client) {
    return client->reads.in_round >= buffer_limits.ordinary_reads_max;
}

/* Return whether the round that begins with this request, which has `reads` reads, belongs on the bulk lane.
 */
static bool expects_bulk(const Client *client, const Request *request, size_t reads) {
    Slice input = buffer_slice(&client->input), command = request->bytes;
    size_t following_bytes = (size_t)(input.data + input.size - (command.data + command.size));
    if (client->reads.bulk_rounds > 0 && following_bytes > 0)
        return true;
    if (reads > 0 && client->large_reply_bytes > buffer_limits.ordinary_reply_bytes_max)
        return true;
    bool starts_pipeline = reads > 0 && request->spec->kind == KIND_DATA;
    return reads + (starts_pipeline ? following_bytes / command.size : 0) > buffer_limits.ordinary_reads_max;
}

void bulk_reads_count(Client *client, const Request *request) {
    Reads *counts = &client->reads;
    size_t reads = count_reads(client, request);
    if (request->spec->kind == KIND_MULTI || is_queued(client, request)) {
        counts->in_transaction = client->transaction.is_open ? counts->in_transaction + reads : 0;
        return;
    }
    if (client->inflight == 0) {
        if (has_many_reads(client))
            counts->bulk_rounds = REMEMBERED_ROUNDS;
        else if (counts->bulk_rounds > 0)
            counts->bulk_rounds--;
        counts->in_round = 0;
        counts->is_bulk = expects_bulk(client, request, reads);
    }
    counts->in_round += reads;
}

bool bulk_reads_must_wait(const Client *client, const Request *request) {
    return has_many_reads(client) && !client->lane->is_bulk && !client->lane->is_dedicated &&
           !is_queued(client, request) && count_reads(client, request) > 0;
}
