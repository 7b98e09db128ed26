/* Scans the engine's effect stream. It records the keys that have uncommitted changes, and the keys of other shards
   that a script may have written. On a replica, it records the keys that the engine may not have changed yet. */

#include "thread.h"

enum { STRAY_BYTES_MAX = 256 << 10 }; /* of keys that wait to be deleted */

/* Record `key` if it belongs to another shard. The effect that changed it ends at offset `end`. */
static void check_owner(Front *front, Slice key, uint64_t end) {
    StrayKeys *strays = &front->strays;
    if (has_slot(front->owned, key_slot(key.data, key.size)))
        return;
    strays->first = strays->first == 0 ? end : strays->first;
    strays->last = end;
    strays->is_ambiguous = strays->is_ambiguous || front->scripts_pending > 1;
    if (buffer_size(&strays->keys) < STRAY_BYTES_MAX)
        append_bulk(&strays->keys, key);
}

/* Return whether an effect is a mark that a node has written to the log. Its channel may hash to any slot. */
static bool is_mark(const Slice *args, int count) {
    return count > 1 && slice_is(args[0], "spublish") && may_be_reserved(args[1]);
}

/* Record the effect that ends at offset `end` if it is FLUSHALL or FLUSHDB. */
static void check_flush(Front *front, Slice name, uint64_t end) {
    Flushes *flushes = &front->flushes;
    if (!slice_is(name, "flushall") && !slice_is(name, "flushdb"))
        return;
    if (flushes->last <= front->uncommitted.committed)
        flushes->first = end;
    flushes->last = end;
}

/* Return whether an effect may give expiring fields to a hash with a long name. */
static bool may_expire_long_name(const Slice *args, int count) {
    if (count < 3)
        return false;
    if (args[1].size > HASH_NAME_BYTES_MAX &&
        (slice_is(args[0], "hpexpireat") || slice_is(args[0], "hsetex") || slice_is(args[0], "restore")))
        return true;
    return args[2].size > HASH_NAME_BYTES_MAX &&
           (slice_is(args[0], "rename") || slice_is(args[0], "renamenx") || slice_is(args[0], "copy"));
}

/* Record the keys that an effect changes: those that it names, or all keys if that is unknown. Returns the number of
   `ranges`, which locate the named keys. */
static int add_changed_keys(const Front *front, Uncommitted *changes, const Slice *args, int count, KeyRange *ranges) {
    const CommandSpec *spec = table_find(&front->table, args, count);
    int found = spec == NULL ? -1 : find_keys(spec, args, count < ARGS_MAX ? count : ARGS_MAX, ranges);
    if (found < 0 || count > ARGS_MAX || (found == 0 && spec->flags & COMMAND_CHANGES_KEYS))
        changes->all_until = changes->tapped;
    for (int i = 0; i < found; i++)
        for (int place = ranges[i].first; place <= ranges[i].last; place += ranges[i].step)
            uncommitted_add(changes, key_hash(args[place].data, args[place].size), changes->tapped);
    return found;
}

/* Check an effect of a primary's own engine, which ends at offset `end`. `ranges` locate its keys. */
static void on_own_effect(Front *front, const Slice *args, int count, const KeyRange *ranges, int found, uint64_t end) {
    if (found <= 0)
        check_flush(front, args[0], end);
    if (may_expire_long_name(args, count))
        front->has_long_name = true;
    if (front->policy.has_other_shards && slice_is(args[0], "publish"))
        front->published_until = end;
    /* Scripts are held during a slot migration, which restores keys before this shard owns them. */
    bool checks_owner = front->policy.has_other_shards && front->scripts_pending > 0 &&
                        !(front->policy.holds_scripts && slice_is(args[0], "restore")) && !is_mark(args, count);
    for (int i = 0; checks_owner && i < found; i++)
        for (int place = ranges[i].first; place <= ranges[i].last; place += ranges[i].step)
            check_owner(front, args[place], end);
}

static void scan_effects(Front *front, Uncommitted *changes, bool are_own) {
    Buffer *unread = &changes->unread;
    KeyRange ranges[KEY_RANGES_MAX];
    long length;
    int count;
    while ((length = reply_length(&changes->scan, buffer_start(unread), buffer_size(unread))) != INCOMPLETE) {
        /* Anything that is not a command is a blank line, and is skipped. */
        if (command_length(buffer_start(unread), (size_t)length, front->args, ARGS_MAX, &count) > 0) {
            int found = add_changed_keys(front, changes, front->args, count, ranges);
            if (are_own)
                on_own_effect(front, front->args, count, ranges, found, changes->tapped - buffer_size(unread) + (size_t)length);
        }
        buffer_take(unread, (size_t)length);
    }
}

void front_effects(Front *front, const char *data, size_t size) {
    Uncommitted *uncommitted = &front->uncommitted;
    buffer_append(&uncommitted->unread, data, size);
    uncommitted->tapped += size; /* as in Python, a key waits for the whole chunk that changed it */
    scan_effects(front, uncommitted, true);
}

void effects_track_keys(Front *front, Uncommitted *changes) { scan_effects(front, changes, false); }
