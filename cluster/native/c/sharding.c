#include "forward.h"
#include "system.h"

static const char OK[] = "+OK\r\n";

/* -- splitting ----------------------------------------------------------------------------------------- */

static SplitPart *parts_in(const Shards *shards) { return (SplitPart *)shards->parts.data; }
static SplitKey *keys_in(const Shards *shards) { return (SplitKey *)shards->keys.data; }

/* Return what the keys of one part have in common: their slot, or `by_shard` their shard. */
static uint16_t group_of(const Shards *shards, uint16_t slot, bool by_shard) {
    return by_shard ? shards->owners[slot] % SLOT_COUNT : slot;
}

/* Group the `count` keys in the scratch space, and return the number of parts. */
static uint32_t group_keys(Shards *shards, const Slice *names, int count, bool by_shard) {
    buffer_reserve(&shards->parts, (size_t)(count < SLOT_COUNT ? count : SLOT_COUNT) * sizeof(SplitPart));
    buffer_reserve(&shards->keys, (size_t)count * sizeof(SplitKey));
    SplitPart *parts = parts_in(shards);
    uint32_t parts_count = 0;
    for (int key = 0; key < count; key++) {
        uint16_t slot = (uint16_t)key_slot(names[key].data, names[key].size);
        uint16_t group = group_of(shards, slot, by_shard), part = shards->part_of_group[group];
        if (part >= parts_count || group_of(shards, parts[part].slot, by_shard) != group) {
            part = shards->part_of_group[group] = (uint16_t)parts_count++;
            parts[part] = (SplitPart){.slot = slot};
        }
        keys_in(shards)[key].part = part;
        parts[part].keys++;
    }
    return parts_count;
}

/* Link the keys of each part in the client's order, after `group_keys`. */
static void link_keys(Shards *shards, int count) {
    for (int key = count - 1; key >= 0; key--) {
        SplitPart *part = &parts_in(shards)[keys_in(shards)[key].part];
        keys_in(shards)[key].next = part->first_key;
        part->first_key = key;
    }
}

bool may_have_several_slots(const Front *front, const Client *client, const Request *request) {
    bool is_routers_part = front->route == ROUTE_PRIMARY && client->is_bound && !client->transaction.is_open;
    bool is_split = front->route == ROUTE_SHARDS && front->shards.splits;
    return (is_split || is_routers_part) && slice_is(request->args[0], "mget");
}

static Slice *part_replies(const Shards *shards) { return (Slice *)shards->replies.data; }

/* Append the merged reply of an MGET to `out`. `part_replies` must hold an array for each part, and
   `key_parts` the part of each key. */
static void merge_parts(const Shards *shards, RoutedCommand command, const uint16_t *key_parts, Buffer *out) {
    for (Slice *rest = part_replies(shards); rest < part_replies(shards) + command.parts; rest++) {
        const char *elements = (const char *)memchr(rest->data, '\n', rest->size) + 1;
        *rest = (Slice){elements, rest->size - (size_t)(elements - rest->data)};
    }
    append_header(out, '*', command.keys);
    for (uint32_t key = 0; key < command.keys; key++) {
        Slice *rest = &part_replies(shards)[key_parts[key]];
        size_t size = (size_t)reply_length(&(ReplyScan){0}, rest->data, rest->size);
        INVARIANT(size > 0, "the reply to MGET has an element for each key");
        buffer_append(out, rest->data, size);
        *rest = (Slice){rest->data + size, rest->size - size};
    }
}

/* -- commands ------------------------------------------------------------------------------------------ */

/* Return whether the client's upstream is bound to the current primary of `shard`. */
static bool may_send_to(const Front *front, const Client *client, uint16_t shard) {
    const Upstream *upstream =
        shard < client->sharded.links_count ? client->sharded.links[shard].upstream : NULL;
    return upstream != NULL && !upstream->has_ended && upstream->next_number > 0 &&
           upstream->leader == front->shards.primaries[shard].node;
}

/* Return whether the client can send to the primary of `slot`, after opening an upstream if C can do that. */
static bool connect_to_owner(Front *front, Client *client, int slot) {
    uint16_t shard = front->shards.owners[slot];
    return may_send_to(front, client, shard) ||
           (opening_maybe_send(front, client, slot) && may_send_to(front, client, shard));
}

/* Return whether a WATCH or a transaction for `slot` would go to the upstream that watches the client's keys.
   Also returns true if no keys are watched. */
static bool continues_watch(const Front *front, const Client *client, int slot) {
    if (!is_watching(client))
        return true;
    const Upstream *upstream = upstream_at(client, UPSTREAM_SHARD + front->shards.owners[slot]);
    return slot == client->sharded.watch_slot && upstream != NULL &&
           upstream->id == client->sharded.watch_upstream;
}

static bool is_about_watch(CommandKind kind) { return kind == KIND_WATCH || kind == KIND_UNWATCH; }

/* Return why the request cannot begin, continue or end a transaction in C, or REASON_NONE. */
static HandoffReason check_in_transaction(const Client *client, const Request *request) {
    CommandKind kind = request->spec->kind;
    bool is_watched = is_watching(client) || client->sharded.last_kind == KIND_WATCH;
    if (!client->transaction
             .is_open) /* Python can have many transactions in flight, unless they are watched */
        return client->inflight == 0 || is_watched ? REASON_NONE : REASON_COMMAND;
    if (client->inflight > 0 && is_about_watch(kind))
        return REASON_NONE; /* it follows the EXEC, and is checked again after that has a reply */
    if (kind == KIND_DATA && request->spec->rule == RULE_SCRIPT)
        return REASON_SCRIPT;
    return kind == KIND_EXEC || (kind == KIND_DATA && request->slot >= 0) ? REASON_NONE : REASON_COMMAND;
}

HandoffReason sharding_check(const Front *front, const Client *client, const Request *request) {
    CommandKind kind = request->spec->kind;
    if (client->transaction.is_open || kind == KIND_MULTI)
        return check_in_transaction(client, request);
    if (kind == KIND_UNWATCH && !is_watching(client))
        return REASON_NONE;
    int slot = kind == KIND_UNWATCH ? client->sharded.watch_slot : request->slot;
    if (slot == NO_SLOT)
        return REASON_COMMAND;
    if (is_about_watch(kind) && !continues_watch(front, client, slot))
        return REASON_SLOT;
    if (request->spec->rule == RULE_SCRIPT)
        return REASON_SCRIPT; /* Python loads a script into the shards that lack it */
    if (!client->forwards || forward_is_paused(front))
        return REASON_CONNECTING;
    if (slot == SEVERAL_SLOTS) /* its shards are checked when it is split */
        return REASON_NONE;
    return may_send_to(front, client, front->shards.owners[slot]) ? REASON_NONE : REASON_CONNECTING;
}

bool sharding_must_wait(const Front *front, const Client *client, const Request *request) {
    const ShardedClient *sharded = &client->sharded;
    if (request->spec->kind != KIND_DATA || request->blocks || sharded->last_kind != KIND_DATA)
        return true;                             /* one of the two commands runs alone */
    if (sharded->layout != front->shards.layout) /* its slot may have commands in flight at another shard */
        return true;
    if (buffer_size(&sharded->parts) >= PARTS_IN_FLIGHT_MAX * sizeof(uint16_t))
        return true;
    if (request->slot == SEVERAL_SLOTS)
        return front->shards.keeps_total_order || !client_may_send_read(front, client);
    uint16_t shard = front->shards.owners[request->slot == NO_SLOT ? 0 : request->slot];
    if (front->shards.keeps_total_order && (sharded->split > 0 || shard != sharded->last_shard))
        return true;
    if (!request->writes)
        return !client_may_send_read(front, client);
    /* Python repeats a split read as a whole, which must then not see a later write. */
    return sharded->split > 0 || forward_has_unnumbered(sharded->links[shard].upstream);
}

static Upstream *upstream_to_owner(const Front *front, const Client *client, int slot) {
    return client->sharded.links[front->shards.owners[slot]].upstream;
}

static void send_to_owner(Front *front, int slot, Reply *reply, Slice commands) {
    ShardedClient *sharded = &reply->client->sharded;
    uint16_t shard = sharded->last_shard = front->shards.owners[slot == NO_SLOT ? 0 : slot];
    uint16_t link = zone_maybe_send(front, shard, reply, commands);
    if (link == NO_SHARD) {
        link = shard;
        reply->since = front->shards.primaries[shard].commit_index;
        forward_send(front, sharded->links[shard].upstream, reply, commands);
    }
    buffer_append(&sharded->parts, &link, sizeof link);
    sharded->unanswered++;
}

static void send_part(Front *front, Client *client, int slot, bool writes, Slice command) {
    Reply reply = {
        .kind = REPLY_COMMAND,
        .client = client,
        .writes = writes,
        .is_repeatable = !writes,
        .request = writes ? REQUEST_WRITE : REQUEST_READ,
    };
    send_to_owner(front, slot, &reply, command);
}

/* Send WATCH or UNWATCH. Python sends it again if its reply is lost, because no later command has been sent.
 */
static HandoffReason send_about_watch(Front *front, Client *client, const Request *request) {
    ShardedClient *sharded = &client->sharded;
    Reply reply = {
        .kind = REPLY_UNWATCH, .client = client, .is_repeatable = true, .request = REQUEST_REPEATABLE};
    if (request->spec->kind == KIND_UNWATCH) {
        transaction_clear(client);
    } else if (buffer_size(&client->watch.commands) + request->bytes.size > WATCH_BYTES_MAX) {
        return REASON_SIZE;
    } else {
        reply.kind = REPLY_WATCH;
        sharded->watch_slot = request->slot;
        sharded->watch_upstream = upstream_to_owner(front, client, request->slot)->id;
    }
    send_to_owner(front, sharded->watch_slot, &reply, request->bytes);
    return REASON_NONE;
}

static HandoffReason send_blocking(Front *front, Client *client, const Request *request) {
    Reply reply;
    HandoffReason reason = forward_begin_blocking(client, request, &reply);
    if (reason == REASON_NONE) {
        send_to_owner(front, request->slot, &reply, request->bytes);
        client->lane = &upstream_to_owner(front, client, request->slot)->lane;
    }
    return reason;
}

/* Return the slot of all commands in the client's transaction, or NO_SLOT if there is no such slot. */
static int transaction_slot(Front *front, const Client *client) {
    int slot = NO_SLOT;
    for (Slice rest = buffer_slice(&client->transaction.commands); rest.size > 0;) {
        Request request = {.bytes = rest};
        request.bytes.size = (size_t)request_parse(front, &request);
        rest = (Slice){rest.data + request.bytes.size, rest.size - request.bytes.size};
        if (classify_request(front, client, &request) != REASON_NONE ||
            (slot != NO_SLOT && request.slot != slot))
            return NO_SLOT;
        slot = request.slot;
    }
    return slot;
}

/* Send the client's transaction, and return true, if C can reach its shard. */
static bool maybe_send_transaction(Front *front, Client *client) {
    int slot = client->forwards && !forward_is_paused(front) ? transaction_slot(front, client) : NO_SLOT;
    if (slot == NO_SLOT || !continues_watch(front, client, slot) || !connect_to_owner(front, client, slot))
        return false;
    send_acknowledgements(front, client, &client->transaction.owed);
    Reply reply = forward_encode_transaction(front, client);
    send_to_owner(front, slot, &reply, buffer_slice(&front->translated.commands));
    return true;
}

/* Send one MGET for each shard or slot, and return their number. Sends none if a shard is missing. */
static uint32_t send_parts(Front *front, Client *client, const Request *request) {
    Shards *shards = &front->shards;
    const Slice *keys = request->args + 1;
    Buffer *command = &front->translated.commands;
    uint32_t parts = group_keys(shards, keys, request->count - 1, front->policy.groups_by_shard);
    for (uint32_t part = 0; part < parts; part++)
        if (!connect_to_owner(front, client, parts_in(shards)[part].slot))
            return 0;
    link_keys(shards, request->count - 1);
    for (int key = 0; key < request->count - 1; key++)
        buffer_append(&client->sharded.key_parts, &keys_in(shards)[key].part, sizeof(uint16_t));
    for (uint32_t part = 0; part < parts; part++) {
        append_header(command, '*', 1 + (size_t)parts_in(shards)[part].keys);
        append_bulk(command, request->args[0]);
        for (int key = parts_in(shards)[part].first_key, left = parts_in(shards)[part].keys; left > 0;
             left--) {
            append_bulk(command, keys[key]);
            key = keys_in(shards)[key].next;
        }
        send_part(front, client, parts_in(shards)[part].slot, false, buffer_slice(command));
        buffer_clear(command);
    }
    return parts;
}

/* Send the request, or the transaction that it executes, and set the parts and keys in its `record`. Returns
   why C cannot send it instead, and otherwise REASON_NONE. */
static HandoffReason send_request(Front *front, Client *client, const Request *request,
                                  RoutedCommand *record) {
    if (client->transaction.is_open)
        return maybe_send_transaction(front, client) ? REASON_NONE : REASON_CONNECTING;
    if (is_about_watch(request->spec->kind))
        return send_about_watch(front, client, request);
    if (request->blocks)
        return send_blocking(front, client, request);
    if (request->slot != SEVERAL_SLOTS) {
        send_part(front, client, request->slot, request->writes, request->bytes);
        return REASON_NONE;
    }
    record->parts = send_parts(front, client, request);
    record->keys = (uint32_t)request->count - 1;
    return record->parts > 0 ? REASON_NONE : REASON_CONNECTING;
}

HandoffReason sharding_dispatch(Front *front, Client *client, const Request *request) {
    ShardedClient *sharded = &client->sharded;
    RoutedCommand record = {.size = (uint32_t)request->bytes.size, .parts = 1};
    if (is_queued_only(client, request))
        return transaction_dispatch(front, client, request);
    if (request->spec->kind == KIND_UNWATCH && !is_watching(client)) {
        client_send(front, client, OK, strlen(OK));
        return REASON_NONE;
    }
    HandoffReason reason = send_request(front, client, request, &record);
    if (reason != REASON_NONE)
        return reason;
    sharded->last_kind = request->spec->kind;
    append_slice(&sharded->commands, request->bytes);
    buffer_append(&sharded->records, &record, sizeof record);
    sharded->split += record.keys > 0;
    sharded->layout = front->shards.layout;
    if (client->inflight++ == 0)
        client->progress_us = turn_us();
    return REASON_NONE;
}

/* -- replies ------------------------------------------------------------------------------------------- */

bool may_be_refusal(Slice reply) {
    return reply.size == 0 ||
           (reply.data[0] == '-' && (starts_with(reply, "-MOVED ") || starts_with(reply, "-CLUSTERDOWN ") ||
                                     starts_with(reply, "-TRYAGAIN ")));
}

static void stop_sending(Front *front, Client *client) {
    client->progress_us = 0; /* the client's further commands have to wait */
    if (client->holder == HERE)
        client_hand_off(front, client, REASON_SLOT);
}

void sharding_add_reply(Front *front, Upstream *upstream, Slice reply) {
    ShardedClient *sharded = &upstream->client->sharded;
    Buffer *replies = &sharded->links[upstream->shard].replies;
    INVARIANT(sharded->unanswered > 0, "each part gets one reply");
    if (zone_is_in_run(upstream->client))
        reply.size = zone_accepts_reply(front, upstream, reply) ? reply.size : 0;
    else if (may_be_refusal(reply))
        stop_sending(front, upstream->client);
    buffer_append(replies, &reply.size, sizeof reply.size);
    append_slice(replies, reply);
    sharded->unanswered--;
}

static ShardLink *link_of_part(const ShardedClient *sharded, uint32_t part) {
    return &sharded->links[((const uint16_t *)buffer_start(&sharded->parts))[part]];
}

static RoutedCommand oldest_command(const ShardedClient *sharded) {
    return *(const RoutedCommand *)buffer_start(&sharded->records);
}

/* Put the replies to the oldest command's parts into `part_replies`. Returns false if one is missing. */
static bool find_replies(Front *front, const ShardedClient *sharded) {
    uint32_t parts = oldest_command(sharded).parts;
    buffer_reserve(&front->shards.replies, parts * sizeof(Slice));
    for (uint32_t part = 0; part < parts; part++)
        link_of_part(sharded, part)->read = 0;
    for (uint32_t part = 0; part < parts; part++) {
        ShardLink *link = link_of_part(sharded, part);
        Slice *reply = &part_replies(&front->shards)[part];
        if (link->read == buffer_size(&link->replies))
            return false;
        memcpy(&reply->size, buffer_start(&link->replies) + link->read, sizeof reply->size);
        reply->data = buffer_start(&link->replies) + link->read + sizeof reply->size;
        link->read += sizeof reply->size + reply->size;
    }
    return true;
}

/* Return whether the oldest command's reply needs no decision of Python, after `find_replies`. */
static bool has_final_reply(const Front *front, const ShardedClient *sharded) {
    const Slice *replies = part_replies(&front->shards);
    uint32_t parts = oldest_command(sharded).parts;
    if (is_about_watch(sharded->last_kind)) /* only NOPERM leaves the next transaction as it is */
        return starts_with(replies[0], OK) || starts_with(replies[0], "-NOPERM ");
    if (sharded->last_kind == KIND_EXEC && starts_with(replies[0], "-EXECABORT "))
        return false;
    if (oldest_command(sharded).keys == 0)
        return !may_be_refusal(replies[0]);
    for (uint32_t part = 0; part < parts; part++)
        if (replies[part].size == 0 || replies[part].data[0] != '*')
            return false;
    return true;
}

/* Remove the oldest command after `find_replies`, and append its reply to `out` unless that is NULL. A split
   command has a reply only if all its parts have succeeded. */
static void take_oldest(Front *front, ShardedClient *sharded, Buffer *out) {
    RoutedCommand command = oldest_command(sharded);
    if (out != NULL && command.keys == 0)
        append_slice(out, part_replies(&front->shards)[0]);
    else if (out != NULL && has_final_reply(front, sharded))
        merge_parts(&front->shards, command, (const uint16_t *)buffer_start(&sharded->key_parts), out);
    for (uint32_t part = 0; part < command.parts; part++) {
        ShardLink *link = link_of_part(sharded, part);
        buffer_take(&link->replies, link->read);
        link->read = 0;
    }
    buffer_take(&sharded->parts, command.parts * sizeof(uint16_t));
    buffer_take(&sharded->commands, command.size);
    buffer_take(&sharded->records, sizeof command);
    buffer_take(&sharded->key_parts, command.keys * sizeof(uint16_t));
    sharded->split -= command.keys > 0;
}

/* Pass all commands in flight to Python, with their replies. The client must be leaving. */
static void return_commands(Front *front, Client *client) {
    ShardedClient *sharded = &client->sharded;
    Buffer *returned = &sharded->returned;
    Upstream *watching = is_about_watch(sharded->last_kind) ? link_of_part(sharded, 0)->upstream : NULL;
    if (watching != NULL && !watching->has_ended) /* a node remembers a refused WATCH */
        upstream_end(front, watching);
    client->blocking.is_requeued = client->blocking.size > 0;
    while (client->inflight > 0) {
        RoutedCommand command = oldest_command(sharded);
        Buffer reply = {0};
        bool has_replies = find_replies(front, sharded);
        INVARIANT(has_replies, "commands are returned only when all their parts are answered");
        append_bulk(returned, (Slice){buffer_start(&sharded->commands), command.size});
        take_oldest(front, sharded, &reply);
        append_bulk(returned, buffer_slice(&reply));
        buffer_free(&reply);
        client_answer(front, client, "", 0);
    }
}

void sharding_forget_commands(Front *front, Client *client) {
    ShardedClient *sharded = &client->sharded;
    for (ShardLink *link = sharded->links; link < sharded->links + sharded->links_count; link++)
        buffer_clear(&link->replies);
    buffer_clear(&sharded->commands);
    buffer_clear(&sharded->records);
    buffer_clear(&sharded->parts);
    buffer_clear(&sharded->key_parts);
    sharded->unanswered = sharded->split = 0;
    while (client->inflight > 0)
        client_answer(front, client, "", 0);
}

/* Put the reads of a failed run in front of the client's input, and discard their replies. */
static void return_run(Front *front, Client *client) {
    ShardedClient *sharded = &client->sharded;
    Buffer input = client->input;
    append_slice(&sharded->commands, buffer_slice(&input));
    client->input = sharded->commands;
    sharded->commands = input;
    client->record.commands -= client->inflight;
    front->commands -= client->inflight;
    zone_on_run_returned(client);
    if (client->ended && forward_has_waited(client))
        buffer_clear(&client->input);
    sharding_forget_commands(front, client);
}

void sharding_deliver(Front *front, Client *client) {
    ShardedClient *sharded = &client->sharded;
    uint64_t answered = client->answered;
    while (buffer_size(&sharded->records) > 0 && find_replies(front, sharded)) {
        if (client->zone.is_in_run && !has_final_reply(front, sharded)) {
            client->zone.has_run_failed = true;
            if (sharded->unanswered == 0)
                return_run(front, client);
            return;
        }
        if (!has_final_reply(front, sharded)) {
            stop_sending(front, client);
            if (sharded->unanswered == 0)
                return_commands(front, client);
            break;
        }
        if (sharded->last_kind == KIND_WATCH && starts_with(part_replies(&front->shards)[0], OK))
            append_slice(&client->watch.commands, buffer_slice(&sharded->commands));
        else if (sharded->last_kind == KIND_EXEC)
            transaction_clear(client);
        size_t before = buffer_size(&client->out);
        take_oldest(front, sharded, client->must_close ? NULL : &client->out);
        client_adapt_window(front, client, buffer_size(&client->out) - before);
        client_answer(front, client, "", 0);
    }
    if (client->answered > answered && client->progress_us != 0)
        client->progress_us = turn_us();
}

/* -- upstreams and clients ----------------------------------------------------------------------------- */

Upstream **sharding_add_link(Client *client, uint32_t shard) {
    ShardedClient *sharded = &client->sharded;
    INVARIANT(shard < ROUTED_SHARDS_MAX, "Python passes only the indexes that C has room for");
    if (shard >= sharded->links_count) {
        sharded->links = reallocate(sharded->links, (shard + 1) * sizeof *sharded->links);
        while (sharded->links_count <= shard)
            sharded->links[sharded->links_count++] = (ShardLink){0};
    }
    return &sharded->links[shard].upstream;
}

void sharding_on_lost(Front *front, Upstream *upstream) {
    const Lane *lane = &upstream->lane;
    zone_on_lost(upstream);
    if (upstream->id == upstream->client->sharded.watch_upstream)
        upstream->client->watch.is_lost = is_watching(upstream->client);
    for (uint64_t number = lane->replies.left; number < lane->replies.queued; number++)
        if (!reply_at(lane, number)->is_done)
            sharding_add_reply(front, upstream, (Slice){"", 0});
    if (upstream->client->ended && forward_has_waited(upstream->client))
        buffer_clear(&upstream->client->input);
    sharding_deliver(front, upstream->client);
}

void sharding_drop_commands(Front *front, Client *client) {
    ShardedClient *sharded = &client->sharded;
    if (buffer_size(&sharded->records) == 0)
        return;
    for (ShardLink *link = sharded->links; link < sharded->links + sharded->links_count; link++) {
        const Lane *lane = link->upstream != NULL ? &link->upstream->lane : NULL;
        for (uint64_t number = lane ? lane->replies.left : 0; lane && number < lane->replies.queued; number++)
            reply_at(lane, number)->is_done = true;
    }
    transaction_clear(client);
    client->must_close = true;
    sharding_forget_commands(front, client);
}

void sharding_free_scratch(Shards *shards) {
    buffer_free(&shards->parts);
    buffer_free(&shards->keys);
    buffer_free(&shards->replies);
}

void sharding_free_client(Client *client) {
    ShardedClient *sharded = &client->sharded;
    for (uint32_t shard = 0; shard < sharded->links_count; shard++)
        buffer_free(&sharded->links[shard].replies);
    free(sharded->links);
    buffer_free(&sharded->commands);
    buffer_free(&sharded->records);
    buffer_free(&sharded->parts);
    buffer_free(&sharded->key_parts);
    buffer_free(&sharded->returned);
    *sharded = (ShardedClient){0};
}
