#include "commands.h"

static char lower(char letter) { return letter >= 'A' && letter <= 'Z' ? (char)(letter + 32) : letter; }

/* Return the bucket at which the search for `name` starts (FNV-1a). */
static uint32_t first_place(const char *name, size_t size) {
    uint32_t hash = 2166136261u;
    for (size_t i = 0; i < size; i++)
        hash = (hash ^ (uint8_t)lower(name[i])) * 16777619u;
    return hash % COMMANDS_MAX;
}

static inline bool is_named(const CommandSpec *spec, const char *name, size_t size) {
    if ((size_t)spec->name_size != size)
        return false;
    for (size_t i = 0; i < size; i++)
        if (spec->name[i] != lower(name[i]))
            return false;
    return true;
}

size_t table_place(const CommandTable *table, const char *name, size_t size) {
    size_t place = first_place(name, size);
    while (table->places[place].name_size > 0 && !is_named(&table->places[place], name, size))
        place = (place + 1) % COMMANDS_MAX;
    return place;
}

static const CommandSpec *find_name(const CommandTable *table, const char *name, size_t size) {
    const CommandSpec *spec = size > COMMAND_NAME_MAX ? NULL : &table->places[table_place(table, name, size)];
    return spec != NULL && spec->name_size > 0 ? spec : NULL;
}

const CommandSpec *table_find(const CommandTable *table, const Slice *args, int count) {
    char name[COMMAND_NAME_MAX];
    const CommandSpec *spec = find_name(table, args[0].data, args[0].size);
    if (spec == NULL || spec->kind != KIND_CONTAINER)
        return spec != NULL && memchr(args[0].data, '|', args[0].size) == NULL ? spec : NULL;
    if (count < 2 || args[0].size + 1 + args[1].size > sizeof name)
        return NULL;
    memcpy(name, args[0].data, args[0].size);
    name[args[0].size] = '|';
    memcpy(name + args[0].size + 1, args[1].data, args[1].size);
    return find_name(table, name, args[0].size + 1 + args[1].size);
}

const CommandSpec *table_find_cached(CommandTable *table, const Slice *args, int count) {
    if (table->last_found != NULL && is_named(table->last_found, args[0].data, args[0].size))
        return table->last_found;
    const CommandSpec *spec = table_find(table, args, count);
    bool is_subcommand = spec != NULL && (size_t)spec->name_size != args[0].size;
    table->last_found = is_subcommand ? NULL : spec;
    return spec;
}

/* -- keys ------------------------------------------------------------------------------------------------ */

bool option_is(Slice argument, const char *word) {
    size_t size = strlen(word);
    bool is_cut = argument.size > size && argument.data[size] == 0;
    return slice_is((Slice){argument.data, is_cut ? size : argument.size}, word);
}

int find_word(const Slice *args, int count, int start, const char *word) {
    for (int place = start; place < count; place++)
        if (option_is(args[place], word))
            return place;
    return 0;
}

/* Return the position of the keyword of `spec`, or 0. The last argument does not count, and neither does a group or
   consumer of XREADGROUP that is named like STREAMS. */
static int find_keyword(const KeySpec *spec, const Slice *args, int count) {
    if (strcmp(spec->keyword, "streams") != 0)
        return find_word(args, count - 1, spec->begin, spec->keyword);
    for (int place = 1; place < count - 1; place += option_is(args[place], "group") ? 3 : 1)
        if (place >= spec->begin && option_is(args[place], "streams"))
            return place;
    return 0;
}

/* Store the positions of the keys that `spec` describes. Returns 1, 0 if there are no such keys, or -1 if the
   arguments are invalid. */
static int key_range(const KeySpec *spec, const Slice *args, int count, KeyRange *range) {
    int64_t first = spec->begin, last;
    if (spec->keyword[0] != 0 && (first = find_keyword(spec, args, count) + 1) == 1)
        return -1;
    if (spec->counted) {
        int64_t keys = first + spec->count_at < count ? slice_number(args[first + spec->count_at]) : -1;
        if (keys <= 0 || keys > count)
            return keys == 0 ? 0 : -1;
        first += spec->first_at;
        last = first + (keys - 1) * spec->step;
    } else if (spec->last_key >= 0) {
        last = first + spec->last_key;
    } else {
        last = (spec->limit > 0 ? first + (count - first) / spec->limit : count) + spec->last_key;
    }
    *range = (KeyRange){(int)first, (int)last, spec->step};
    return first <= last && last < count ? 1 : -1;
}

int find_keys(const CommandSpec *spec, const Slice *args, int count, KeyRange *ranges) {
    int found = 0;
    for (int i = 0; i < spec->key_specs_count; i++) {
        int added = key_range(&spec->key_specs[i], args, count, &ranges[found]);
        if (added < 0)
            return -1;
        found += added;
    }
    for (int place = 2; spec->flags & COMMAND_STORES && place + 1 < count; place++) {
        if (!option_is(args[place], "store") && !option_is(args[place], "storedist"))
            continue;
        if (found == KEY_RANGES_MAX)
            return -1;
        ranges[found++] = (KeyRange){place + 1, place + 1, 1};
    }
    return found;
}
