/* Finds the keys and channels that commands read or write, for order.c. The C counterpart of
   cluster/front/lanes/accesses.py. */

#include "front.h"

enum { PARSED_ARGS_MAX = 2048 }; /* of a command with more arguments, only the first one counts as a key */
enum { SHARD_BITS = 63 };        /* if there are more shards, some share a bit */

static const uint64_t SPREADING_FACTOR = 0x9E3779B97F4A7C15ull; /* similar keys have similar hashes */
static const uint64_t CHANNELS = (uint64_t)1 << SHARD_BITS;

uint64_t accesses_shard_bit(uint16_t shard) { return (uint64_t)1 << shard % SHARD_BITS; }

static void add_all_names(Accesses *accesses, Access kind) {
    buffer_append(&accesses->items, &kind, sizeof kind);
    accesses->is_complex = true;
    accesses->shards |= kind & ACCESS_IS_CHANNEL ? CHANNELS : ~CHANNELS;
}

static void add_name(const Front *front, Accesses *accesses, Slice name, Access kind) {
    Access hash = key_hash(name.data, name.size) * SPREADING_FACTOR | ACCESS_KINDS;
    Access access = hash / ACCESS_KINDS * ACCESS_KINDS + kind;
    buffer_append(&accesses->items, &access, sizeof access);
    accesses->is_complex |= (kind & ACCESS_IS_CHANNEL) != 0;
    if (kind & ACCESS_IS_CHANNEL)
        accesses->shards |= CHANNELS;
    else if (front->route == ROUTE_SHARDS)
        accesses->shards |= accesses_shard_bit(front->shards.owners[key_slot(name.data, name.size)]);
}

static bool is_subscription(Slice name) {
    static const char *const NAMES[] = {"subscribe",   "psubscribe",   "ssubscribe",
                                        "unsubscribe", "punsubscribe", "sunsubscribe"};
    for (size_t i = 0; name.size >= strlen(NAMES[0]) && i < sizeof NAMES / sizeof *NAMES; i++)
        if (slice_is(name, NAMES[i]))
            return true;
    return false;
}

/* Add a command that subscribes or unsubscribes, as a read of its channels. */
static void add_subscription(const Front *front, Accesses *accesses, const Slice *args, int count,
                             bool is_logged_in) {
    if (count == 1 || count > PARSED_ARGS_MAX || (args[0].data[0] | 0x20) == 'p')
        add_all_names(accesses, ACCESS_IS_CHANNEL);
    for (int at = 1; at < count && at < PARSED_ARGS_MAX; at++) {
        add_name(front, accesses, args[at], ACCESS_IS_CHANNEL);
        if (is_logged_in && starts_with(args[at], "__key"))
            add_all_names(accesses, 0);
    }
}

static bool may_publish(Front *front, const CommandSpec *spec, const Slice *args) {
    if (spec->rule != RULE_SCRIPT)
        return spec->flags & COMMAND_RUNS_SCRIPT;
    const Script *script = script_place(&front->scripts, spec, args[1]);
    return script->spec == NULL || script->mentions_publish;
}

static void add_keys(Front *front, Accesses *accesses, const Slice *args, int count) {
    const CommandSpec *spec = table_find(&front->table, args, count);
    bool is_valid = spec != NULL && count >= 2 && count >= abs(spec->arity);
    KeyRange ranges[KEY_RANGES_MAX] = {{1, 1, 1}};
    int ranges_count = !is_valid ? 0 : count > PARSED_ARGS_MAX ? 1 : find_keys(spec, args, count, ranges);
    for (int i = 0; i < ranges_count; i++)
        for (int at = ranges[i].first; at <= ranges[i].last; at += ranges[i].step)
            add_name(front, accesses, args[at], spec->flags & COMMAND_MAY_WRITE ? ACCESS_WRITES : 0);
    accesses->may_publish |= is_valid && may_publish(front, spec, args);
    accesses->is_complex |= is_valid && spec->flags & COMMAND_RUNS_SCRIPT;
    accesses->has_keyless |= ranges_count <= 0 && !slice_is(args[0], "multi") && !slice_is(args[0], "exec");
}

Accesses *accesses_begin(Front *front) {
    Accesses *accesses = &front->order.accesses;
    if (accesses->items.capacity > LARGE_REQUEST_BYTES)
        buffer_free(&accesses->items);
    buffer_clear(&accesses->items);
    *accesses = (Accesses){.items = accesses->items};
    return accesses;
}

void accesses_add(Front *front, Accesses *accesses, Slice commands, bool is_logged_in) {
    Slice args[PARSED_ARGS_MAX];
    int count;
    for (long size; (size = command_length(commands.data, commands.size, args, PARSED_ARGS_MAX, &count)) > 0;
         commands = (Slice){commands.data + size, commands.size - (size_t)size}) {
        if (is_subscription(args[0]))
            add_subscription(front, accesses, args, count, is_logged_in);
        else if (count == 3 && (slice_is(args[0], "publish") || slice_is(args[0], "spublish")))
            add_name(front, accesses, args[1], ACCESS_IS_CHANNEL | ACCESS_WRITES);
        else if (is_logged_in && (slice_is(args[0], "flushall") || slice_is(args[0], "flushdb")))
            add_all_names(accesses, ACCESS_WRITES);
        else
            add_keys(front, accesses, args, count);
    }
}

bool observes_later_commands(const Front *front, Slice name) {
    if (name.size < strlen("watch"))
        return false;
    const CommandSpec *spec = table_find(&front->table, &name, 1);
    bool may_block = spec != NULL && spec->flags & (COMMAND_BLOCKS | COMMAND_BLOCKS_WITH_OPTION);
    return may_block || (spec != NULL && spec->kind == KIND_WATCH) || is_subscription(name);
}
