#include "uncommitted.h"

enum { PLACES_TRIED = 16 };

/* Hash with FNV-1a. The result is never 0. */
uint64_t key_hash(const char *key, size_t size) {
    uint64_t hash = 14695981039346656037ull;
    for (size_t i = 0; i < size; i++)
        hash = (hash ^ (uint8_t)key[i]) * 1099511628211ull;
    return hash | 1;
}

/* Return the bucket for probe number `tried` (linear probing). A bucket whose change is committed is free. */
static size_t place_of(uint64_t key, int tried) { return ((key >> 16) + (uint64_t)tried) % CHANGED_KEYS; }

bool uncommitted_is_clean(const Uncommitted *uncommitted, uint64_t key) {
    if (uncommitted->all_until > uncommitted->committed)
        return false;
    for (int tried = 0; tried < PLACES_TRIED; tried++) {
        const ChangedKey *place = &uncommitted->keys[place_of(key, tried)];
        if (place->key == key && place->until > uncommitted->committed)
            return false;
    }
    return true;
}

static void key_changed(Uncommitted *uncommitted, uint64_t key, uint64_t until) {
    for (int tried = 0; tried < PLACES_TRIED; tried++) {
        ChangedKey *place = &uncommitted->keys[place_of(key, tried)];
        if (place->key == key || place->until <= uncommitted->committed) {
            *place = (ChangedKey){key, until};
            return;
        }
    }
    uncommitted->all_until = until;
}

/* Record the keys that an effect changes: those that it names, or all keys if that is unknown. */
static void on_effect(Uncommitted *uncommitted, const CommandTable *table, const Slice *args, int count) {
    const CommandSpec *spec = table_find(table, args[0].data, args[0].size);
    int last = spec == NULL ? 0 : spec->last_key < 0 ? count + spec->last_key : spec->last_key;
    if (spec == NULL || spec->flags & COMMAND_CHANGES_ANY || last >= ARGS_SEEN)
        uncommitted->all_until = uncommitted->tapped;
    else
        for (int place = spec->first_key; place > 0 && place <= last && place < count; place += spec->key_step)
            key_changed(uncommitted, key_hash(args[place].data, args[place].size), uncommitted->tapped);
}

bool uncommitted_effects(Uncommitted *uncommitted, const CommandTable *table, const char *data, size_t size) {
    Buffer *unread = &uncommitted->unread;
    Slice args[ARGS_SEEN];
    long length;
    int count;
    buffer_append(unread, data, size);
    uncommitted->tapped += size; /* as in Python, a key waits for the whole chunk that changed it */
    while ((length = reply_length(&uncommitted->scan, buffer_start(unread), buffer_size(unread))) != INCOMPLETE) {
        /* Anything that is not a command is a blank line, and is skipped. */
        if (command_length(buffer_start(unread), (size_t)length, args, ARGS_SEEN, &count) > 0)
            on_effect(uncommitted, table, args, count);
        buffer_take(unread, (size_t)length);
    }
    return !unread->failed;
}
