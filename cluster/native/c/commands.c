#include "commands.h"

static char lower(char letter) { return letter >= 'A' && letter <= 'Z' ? (char)(letter + 32) : letter; }

/* Return the bucket at which the search for `name` starts (FNV-1a). */
static uint32_t first_place(const char *name, size_t size) {
    uint32_t hash = 2166136261u;
    for (size_t i = 0; i < size; i++)
        hash = (hash ^ (uint8_t)lower(name[i])) * 16777619u;
    return hash % COMMANDS_MAX;
}

static bool is_named(const CommandSpec *spec, const char *name, size_t size) {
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

const CommandSpec *table_find(const CommandTable *table, const char *name, size_t size) {
    const CommandSpec *spec = size > COMMAND_NAME_MAX ? NULL : &table->places[table_place(table, name, size)];
    return spec != NULL && spec->name_size > 0 ? spec : NULL;
}
