/* The nodes' side of the reads in a router's zone (zone_reads.h): a primary's confirmations, and a replica's
   AZIMUTH.READ, whose arguments cluster/front/commands/replica_read.py describes.

   A replica's engine hides the keys that have expired by its own clock, which must not decide anything. So
   each read runs in a transaction with a probe of its keys. Its user may lack the permission for that, so the
   transaction runs as the node's own user, and ACL DRYRUN checks the read. */

#include "forward.h"
#include "thread.h"
#include "zone_waiting.h"

enum {
    BEHIND_US = 50000,     /* how long a read waits for an engine that keeps answering */
    TRACK_US = 1000000,    /* after a read, for which a replica tracks the keys of new entries */
    ANNOUNCE_US = 1000000, /* after a confirmation, for which the followers learn of each commit at once */
    USED_KEYS_BYTES_MAX = 512 << 10, /* of one batch; further reads go to the primary */
};

static const char UNAVAILABLE[] = "-TRYAGAIN unavailable: this node serves no reads for routers now\r\n";
static const char BEHIND[] = "-TRYAGAIN behind: this replica has not applied that position of the log\r\n";
static const char SLOT[] = "-TRYAGAIN slot: this replica does not serve the slot\r\n";
static const char EXPIRY[] =
    "-TRYAGAIN expiry: only the primary can decide whether these data have expired\r\n";
static const char DENIED[] = "-NOPERM the user may not run this read\r\n";

/* -- on a primary --------------------------------------------------------------------------------------- */

void replica_reads_confirm(Front *front, Multiplexer *multiplexer) {
    ReplicaReads *reads = &front->replica_reads;
    int64_t now = now_us(); /* after the request has arrived, to prove the lease (gate.py) */
    bool leads = front->route == ROUTE_PRIMARY && !front->broken && now < front->lease_until_us;
    bool may_confirm =
        leads && !front->policy.holds_commands && !reads->notifies_misses && multiplexer->has_login;
    bool is_lease = may_confirm && multiplexer->is_lease && reads->grants_leases;
    reads->has_granted_lease |= is_lease;
    multiplexer_confirm(multiplexer, may_confirm ? now / 1000 + reads->wall_offset_ms : 0, is_lease);
}

void replica_reads_on_request(Front *front, const Multiplexer *multiplexer) {
    if (multiplexer->has_login)
        front->replica_reads.announces_until_us = turn_us() + ANNOUNCE_US;
}

/* -- the engine's position ------------------------------------------------------------------------------ */

void replica_reads_wake(Front *front) {
    front->replica_reads.wanted_index = 0;
    wake_waiting(front, &front->replica_reads.waiting);
}

void replica_reads_on_role(Front *front, Slice reply) {
    ReplicaReads *reads = &front->replica_reads;
    const char *end = reply.data + reply.size - strlen("\r\n"), *digits = end;
    while (digits > reply.data && digits[-1] != ':')
        digits--;
    int64_t offset = slice_number((Slice){digits, (size_t)(end - digits)});
    if (starts_with(reply, "*5\r\n") && offset >= 0) {
        reads->engine_offset = reads->unapplied.committed = (uint64_t)offset;
        if (reads->engine_offset >= reads->polled_offset && reads->polled_index > reads->applied_index)
            reads->applied_index = reads->polled_index;
    }
    reads->is_polling = false;
    replica_reads_wake(front);
}

void replica_reads_on_slots(Front *front) {
    ReplicaReads *reads = &front->replica_reads;
    reads->slots_version++;
    reads->slots_index = position_index(&reads->position);
}

void replica_reads_reset(Front *front) {
    ReplicaReads *reads = &front->replica_reads;
    reads->committed_index = reads->committed_offset = reads->engine_offset = reads->applied_index = 0;
    reads->polled_index = reads->tracked_until = 0;
    reads->is_polling = false;
    replica_reads_wake(front);
}

void replica_reads_follow_log(Front *front, Log *log) {
    ReplicaReads *reads = &front->replica_reads;
    Uncommitted *unapplied = &reads->unapplied;
    bool is_tracking = log->followed_effects != NULL && reads->tracked_until != 0;
    log->followed_effects = NULL;
    if (turn_us() >= reads->tracks_until_us) {
        buffer_free(&unapplied->unread);
        return;
    }
    if (!is_tracking) {
        buffer_free(&unapplied->unread);
        memset(unapplied, 0, sizeof *unapplied);
        unapplied->committed = reads->engine_offset;
        reads->tracked_after = log->last;
    }
    log->followed_effects = &unapplied->unread;
    unapplied->tapped = log->proposed;
    effects_track_keys(front, unapplied); /* an entry has only whole effects */
    if (log->committed > reads->tracked_until)
        replica_reads_wake(front);
    reads->tracked_until = log->committed;
}

/* Update `applied_index`, and ask the engine for its offset if it may have applied more since. */
static void poll_engine(Front *front) {
    ReplicaReads *reads = &front->replica_reads;
    if (reads->engine_offset >= reads->committed_offset)
        reads->applied_index = reads->committed_index;
    /* Keep the polled offset until it is reached, because an engine that lags never has the newest. */
    if (reads->polled_index <= reads->applied_index) {
        reads->polled_index = reads->committed_index;
        reads->polled_offset = reads->committed_offset;
    }
    if (reads->applied_index < reads->committed_index && !reads->is_polling) {
        reads->is_polling = true;
        lane_gather_role(front, shared_lane(front, (Slice){"", 0}));
    }
}

/* Return whether the engine has the keys of `read` as they are at the entry `index`, or later. It need not
   have applied the entries that change only other keys. The log in C has no entries about users or slots. */
static bool has_current_keys(const ReplicaReads *reads, const Request *read, uint64_t index) {
    if (index <= reads->applied_index)
        return true;
    if (index > reads->tracked_until || reads->applied_index < reads->tracked_after)
        return false;
    KeyRange ranges[KEY_RANGES_MAX];
    int ranges_count = find_keys(read->spec, read->args, read->count, ranges);
    for (int i = 0; i < ranges_count; i++)
        for (int at = ranges[i].first; at <= ranges[i].last; at += ranges[i].step)
            if (!uncommitted_is_clean(&reads->unapplied, key_hash(read->args[at].data, read->args[at].size)))
                return false;
    return ranges_count > 0;
}

/* Let the client's next command wait for the entry `index`. Returns false if it has waited long enough. */
static bool maybe_wait(Front *front, Client *client, uint64_t index) {
    ReplicaReads *reads = &front->replica_reads;
    ZoneClient *state = &client->zone;
    note_delay(client, turn_us());
    if (turn_us() - state->delayed_since_us >= BEHIND_US) {
        state->missed_index = index;
        return false;
    }
    reads->wanted_index = index > reads->wanted_index ? index : reads->wanted_index;
    wait_in_queue(&reads->waiting, client);
    return true;
}

/* -- running a read ------------------------------------------------------------------------------------- */

/* Return the engine's name for the client's user, which is empty if the client needs no login. Put the
   commands that give a lane its database and `protocol` into `greeting`, and the database into `reply`. */
static Slice split_greeting(const Client *client, int64_t protocol, Buffer *greeting, Reply *reply) {
    Slice rest = buffer_slice(&client->greeting), user = {"", 0}, words[4];
    int count;
    for (long size; (size = command_length(rest.data, rest.size, words, 4, &count)) > 0;) {
        if (slice_is(words[0], "select")) {
            buffer_append(greeting, rest.data, (size_t)size);
            reply->database = (uint8_t)slice_number(words[1]);
        } else {
            user = words[3];
        }
        rest = (Slice){rest.data + size, rest.size - (size_t)size};
    }
    if (protocol == 3)
        append_text(greeting, "*2\r\n$5\r\nHELLO\r\n$1\r\n3\r\n");
    return user;
}

static void append_probe(Buffer *out, Slice script, const Request *read, int64_t horizon_ms) {
    KeyRange ranges[KEY_RANGES_MAX];
    int ranges_count = find_keys(read->spec, read->args, read->count, ranges);
    size_t keys = 0;
    for (int i = 0; i < ranges_count; i++)
        for (int at = ranges[i].first; at <= ranges[i].last; at += ranges[i].step)
            keys++;
    append_header(out, '*', keys + 4);
    append_text(out, "$7\r\nEVAL_RO\r\n");
    append_bulk(out, script);
    append_bulk_number(out, keys);
    for (int i = 0; i < ranges_count; i++)
        for (int at = ranges[i].first; at <= ranges[i].last; at += ranges[i].step)
            append_bulk(out, read->args[at]);
    append_bulk_number(out, (uint64_t)horizon_ms);
}

/* Append the transaction for `read`, whose `bytes` lack the array's header, and describe it in `reply`. */
static void append_transaction(const Front *front, Buffer *out, const Request *read, Slice user,
                               int64_t horizon_ms, Reply *reply) {
    bool may_have_fields = read->spec->flags & COMMAND_READS_FIELDS;
    append_text(out, "*1\r\n$5\r\nMULTI\r\n");
    if (user.size > 0) {
        append_header(out, '*', (size_t)read->count + 3);
        append_text(out, "$3\r\nACL\r\n$6\r\nDRYRUN\r\n");
        append_bulk(out, user);
        append_slice(out, read->bytes);
    }
    append_probe(out, front->replica_reads.expiry_probe, read, horizon_ms);
    if (may_have_fields)
        append_text(out, "*2\r\n$4\r\nINFO\r\n$8\r\nkeyspace\r\n");
    append_header(out, '*', (size_t)read->count);
    append_slice(out, read->bytes);
    append_text(out, "*1\r\n$4\r\nEXEC\r\n");
    reply->checks_user = user.size > 0;
    reply->checks_fields = may_have_fields;
    reply->touches_keys = !(read->spec->flags & COMMAND_DOES_NOT_TOUCH);
    reply->skipped = 3 + reply->checks_user + reply->checks_fields;
}

static void submit(Front *front, Client *client, const Request *read, int64_t horizon_ms, int64_t protocol) {
    Buffer *commands = &front->translated.commands, *greeting = &front->translated.digests;
    Reply reply = {.kind = REPLY_REPLICA_READ, .client = client};
    reply.slots_version = front->replica_reads.slots_version;
    buffer_clear(commands);
    buffer_clear(greeting);
    Slice user = split_greeting(client, protocol, greeting, &reply);
    append_transaction(front, commands, read, user, horizon_ms, &reply);
    bulk_reads_count(client, read);
    Lane *lane = client->inflight > 0
                     ? client->lane
                     : shared_lane_of_kind(front, buffer_slice(greeting), client->reads.is_bulk);
    client->zone.is_in_run = true;
    lane_submit(front, lane, &reply, buffer_slice(commands), (Slice){"", 0});
    client_count_command(front, client, &(Request){.bytes = buffer_slice(commands)});
}

/* Return the error with which to answer `read` now, or NULL if it may run once its position is applied. */
static const char *find_refusal(Front *front, const Client *client, Request *read) {
    bool is_replica = front->route == ROUTE_REPLICA || front->route == ROUTE_LEADER;
    if (!is_replica || front->replica_reads.committed_index == 0 || front->broken ||
        front->policy.holds_commands || front->gathered_bytes > buffer_limits.backlog_bytes_max ||
        (client->large_reply_bytes > 0 && memory_is_short(front)))
        return UNAVAILABLE;
    HandoffReason reason = describe_request(front, client, read);
    if (reason == REASON_SLOT && slice_is(read->args[0], "mget"))
        read->slot = SEVERAL_SLOTS, reason = REASON_NONE;
    if (reason != REASON_NONE || !is_read_for_replicas(client, read) ||
        (read->spec->rule != RULE_NONE && check_translation(front, read) != REASON_NONE))
        return "-ERR a replica does not run this command for a router\r\n";
    if (front->replica_reads.used.size > USED_KEYS_BYTES_MAX)
        return "-ERR this replica has not yet reported its earlier reads to the primary\r\n";
    return serves_keys(front, read) ? NULL : SLOT;
}

bool is_replica_read(const Front *front, const Client *client, const Request *request) {
    return request->count > REPLICA_READ_WORDS && front->replica_reads.is_on && !client->needs_login &&
           !client->transaction.is_open && !client->is_restricted && !client->has_settings &&
           slice_is(request->args[0], "azimuth.read");
}

bool replica_read_take(Front *front, Client *client, Request *request) {
    const Slice *args = request->args;
    int64_t index = slice_number(args[1]), horizon_ms = slice_number(args[2]),
            protocol = slice_number(args[3]);
    const char *words = args[3].data + args[3].size + strlen("\r\n");
    Request read = {
        .bytes = {words, request->bytes.size - (size_t)(words - request->bytes.data)},
        .args = args + REPLICA_READ_WORDS,
        .count = request->count - REPLICA_READ_WORDS,
    };
    const char *refusal = index < 0 || horizon_ms < 0 || (protocol != 2 && protocol != 3)
                              ? "-ERR syntax error\r\n"
                              : find_refusal(front, client, &read);
    if (index < (int64_t)front->replica_reads.slots_index)
        index = (int64_t)front->replica_reads.slots_index;
    if (refusal == NULL) {
        front->replica_reads.tracks_until_us = turn_us() + TRACK_US;
        poll_engine(front);
    }
    if (refusal == NULL && !has_current_keys(&front->replica_reads, &read, (uint64_t)index)) {
        bool has_timed_out = client->zone.missed_index > front->replica_reads.applied_index;
        if (!has_timed_out && maybe_wait(front, client, (uint64_t)index))
            return false;
        refusal = BEHIND;
    }
    if (client->inflight > 0 &&
        (refusal != NULL || !client->zone.is_in_run || !client_may_send_command(front, client) ||
         !client_may_send_read(front, client) || bulk_reads_must_wait(client, &read)))
        return false;
    if (refusal != NULL)
        client_send(front, client, refusal, strlen(refusal));
    else
        submit(front, client, &read, horizon_ms, protocol);
    request->spec = read.spec;
    return true;
}

/* -- its reply ------------------------------------------------------------------------------------------ */

static Slice take_element(Slice *rest) {
    Slice element = {rest->data, (size_t)reply_length(&(ReplyScan){0}, rest->data, rest->size)};
    *rest = (Slice){rest->data + element.size, rest->size - element.size};
    return element;
}

/* Return whether the reply to INFO keyspace counts a hash with expiring fields, on Valkey or on Redis. */
static bool has_expiring_fields(Slice info) {
    static const char *const COUNTS[] = {"keys_with_volatile_items=", "subexpiry="};
    for (Slice rest = info; rest.size > 0; rest = (Slice){rest.data + 1, rest.size - 1})
        for (size_t i = 0; i < sizeof COUNTS / sizeof *COUNTS; i++)
            if (starts_with(rest, COUNTS[i]) && rest.data[strlen(COUNTS[i])] != '0')
                return true;
    return info.data[0] == '-';
}

static Slice elements_of(Slice array) {
    const char *elements = (const char *)memchr(array.data, '\n', array.size) + 1;
    return (Slice){elements, array.size - (size_t)(elements - array.data)};
}

/* Add the bulk strings `keys` to the next batch for the primary. */
static void record_uses(ReplicaReads *reads, uint8_t database, Slice keys) {
    UsedKeys *used = &reads->used;
    INVARIANT(database < ZONE_DATABASES_MAX, "each of the engine's databases has a buffer");
    while (keys.size > 0) {
        Slice key = take_element(&keys);
        uint64_t hash = key_hash(key.data, key.size) + database;
        if (reads->counts_uses || used->hashes[hash % USED_HASHES_MAX] != hash) {
            used->hashes[hash % USED_HASHES_MAX] = hash;
            append_slice(&used->keys[database], key);
            used->size += key.size;
        }
    }
}

Slice replica_read_reply(Front *front, const Reply *reply, Slice text, Buffer *out) {
    const char *refusal = NULL;
    Slice rest = elements_of(text), keys = {"", 0};
    if (text.data[0] != '*' || rest.size == 0)
        refusal = UNAVAILABLE;
    else if (reply->checks_user && !starts_with(take_element(&rest), "+OK\r"))
        refusal = DENIED;
    else if (reply->slots_version != front->replica_reads.slots_version) /* its keys may have been deleted */
        refusal = SLOT;
    else if (!starts_with(keys = take_element(&rest), "*"))
        refusal = EXPIRY;
    else if (reply->checks_fields && has_expiring_fields(take_element(&rest)))
        refusal = EXPIRY;
    else if (reply->touches_keys && rest.data[0] != '-') /* the primary repeats a read that has failed */
        record_uses(&front->replica_reads, reply->database, elements_of(keys));
    if (refusal == NULL)
        return rest;
    append_text(out, refusal);
    return (Slice){"", 0};
}
