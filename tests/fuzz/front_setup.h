/* A `Front` for the fuzz targets, with the tables that Python would fill. */

#pragma once

#include <assert.h>
#include <stddef.h>
#include <stdio.h>

#include "forward.h"

#define TEXT(literal) ((Slice){literal, sizeof literal - 1})
#define FOREIGN_KEY "foreign" /* in the only slot that the node does not serve */
#define SCRIPT_DIGEST "clients-digest-0123456789012345678901234"
#define ENGINE_DIGEST "engines-digest-0123456789012345678901234"

static Front front;

/* Replaces system.c. The time stands still, so a client has had to wait only after a lost connection. */
int64_t now_us(void) { return 1; }
int64_t turn_us(void) { return 1; }

/* Replaces tls.c. No connection has TLS here. */
void wire_shrink_tls(const Wire *wire) { INVARIANT(wire->tls == NULL, "the front is tested without TLS"); }

static CommandSpec *add_command(const char *name, int arity, CommandKind kind, CommandRule rule, int flags) {
    CommandSpec *spec = &front.table.places[table_place(&front.table, name, strlen(name))];
    *spec = (CommandSpec){.name_size = (int)strlen(name), .arity = arity, .kind = kind, .rule = rule, .flags = flags};
    strcpy(spec->name, name);
    spec->lua = TEXT("a script");
    return spec;
}

static CommandSpec *add_data_command(const char *name, int arity, CommandRule rule, int flags, KeySpec keys) {
    CommandSpec *spec = add_command(name, arity, KIND_DATA, rule, flags);
    spec->key_specs[spec->key_specs_count++] = keys;
    return spec;
}

/* Add the commands that the engine gets unchanged and, with `has_all_kinds`, one or more of every other kind. */
static void fill_tables(bool has_all_kinds) {
    const KeySpec first = {.begin = 1, .step = 1}, all = {.begin = 1, .last_key = -1, .step = 1};
    const KeySpec counted = {.begin = 2, .counted = true, .first_at = 1, .step = 1};
    const KeySpec streams = {.keyword = "streams", .begin = 1, .last_key = -1, .limit = 2, .step = 1};
    const int writes = COMMAND_MAY_WRITE | COMMAND_NEEDS_MEMORY;
    add_data_command("get", -2, RULE_NONE, COMMAND_READS_A_KEY, first);
    add_data_command("set", -3, RULE_NONE, writes, first);
    add_data_command("del", -2, RULE_NONE, writes, all);
    if (!has_all_kinds)
        return;
    add_data_command("blpop", 3, RULE_NONE, writes | COMMAND_BLOCKS, first);
    add_data_command("xread", -4, RULE_NONE, COMMAND_BLOCKS_WITH_OPTION, streams);
    add_data_command("xreadgroup", -7, RULE_XREADGROUP, writes | COMMAND_BLOCKS_WITH_OPTION, streams);
    add_data_command("spop", -2, RULE_SPOP, writes, first);
    add_data_command("hdel", -3, RULE_HDEL, writes, first);
    add_data_command("hpersist", -5, RULE_FIELDS, writes, first);
    add_data_command("hexpire", -6, RULE_FIELD_EXPIRY, writes, first);
    add_command("keys", 2, KIND_DATA, RULE_NONE, 0);
    strcpy(add_data_command("sort", -2, RULE_LUA, writes | COMMAND_STORES, first)->python_options[0], "by");
    add_command("object", -2, KIND_CONTAINER, RULE_NONE, 0);
    add_data_command("object|encoding", 3, RULE_NONE, 0, (KeySpec){.begin = 2, .step = 1});
    add_command("multi", 1, KIND_MULTI, RULE_NONE, 0);
    add_command("exec", 1, KIND_EXEC, RULE_NONE, 0);
    add_command("unwatch", 1, KIND_UNWATCH, RULE_NONE, 0);
    add_data_command("watch", -2, RULE_NONE, 0, all)->kind = KIND_WATCH;
    const CommandSpec *evalsha = add_data_command("evalsha", -3, RULE_SCRIPT, writes | COMMAND_RUNS_SCRIPT, counted);
    Script *script = script_place(&front.scripts, evalsha, TEXT(SCRIPT_DIGEST));
    *script = (Script){.spec = evalsha, .given = TEXT(SCRIPT_DIGEST), .replacement = TEXT(ENGINE_DIGEST),
                       .last_argument = TEXT("slots"), .is_edited = true, .writes = true};
    memcpy(script->digests.engines, ENGINE_DIGEST, DIGEST_BYTES);
    memcpy(script->digests.clients, SCRIPT_DIGEST, DIGEST_BYTES);
}

/* Reset `front` to that of a new primary. The tables are filled once, because clearing them would be slow. */
static void start_front(size_t command_bytes_max, bool has_all_kinds) {
    static bool has_tables;
    if (!has_tables)
        fill_tables(has_all_kinds);
    has_tables = true;
    memset(&front.policy, 0, offsetof(Front, args) - offsetof(Front, policy));
    front.memory_limits = (MemoryLimits){INT64_MAX, INT64_MAX, 16 << 20, 31, 8 << 10, 48 << 20};
    memset(front.served, 0xFF, sizeof front.served);
    int foreign = key_slot(FOREIGN_KEY, strlen(FOREIGN_KEY));
    front.served[foreign / 8] &= (uint8_t) ~(1 << foreign % 8);
    memcpy(front.owned, front.served, sizeof front.owned);
    front.policy = (Policy){.checks_slots = true, .has_other_shards = true, .held_from_us = INT64_MAX};
    front.route = ROUTE_PRIMARY;
    front.upstreams.forwards_until_us = INT64_MAX;
    front.command_bytes_max = command_bytes_max;
}

/* Free what `front` owns, so that LeakSanitizer finds the rest. Its clients must be closed. */
static void stop_front(void) {
    front_close_lanes(&front, NULL);
    for (Lane *lane; (lane = front_next_closed(&front)) != NULL;)
        lane_free(lane);
    buffer_free(&front.with_events);
    buffer_free(&front.grown);
    order_free(&front.order);
    buffer_free(&front.uncommitted.unread);
    buffer_free(&front.strays.keys);
    buffer_free(&front.upstreams.farewell);
    buffer_free(&front.upstreams.to_flush);
    buffer_free(&front.upstreams.noted);
}
