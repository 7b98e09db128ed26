/* The native path's command table. It holds all of the engine's commands, so that effects can be looked up too.
   Clients may run only those marked COMMAND_IS_COMMON, which have no subcommands and keys at fixed positions.
   Python reads the properties from the engine (cluster/front/protocol/command_table.py) and fills in the table once. */

#pragma once

#include "bytes.h"

enum {
    COMMAND_IS_COMMON = 1,    /* clients may run this command on the native path */
    COMMAND_READS_A_KEY = 2,  /* reads exactly one key and does nothing else */
    COMMAND_MAY_WRITE = 4,
    COMMAND_CHANGES_ANY = 8,  /* as an effect, it may change any key, not only those it names */
    COMMAND_UNLESS_KEEPTTL = 16, /* with KEEPTTL it is left to Python (cluster/front/commands/determinism.py) */
};

enum { COMMAND_NAME_MAX = 32, COMMANDS_MAX = 2048, ARGS_SEEN = 64 };

typedef struct {
    char name[COMMAND_NAME_MAX]; /* in lower case */
    int name_size;               /* 0 for an empty bucket */
    int arity;                   /* includes the name; a negative value is a minimum */
    int first_key, last_key, key_step; /* first_key is 0 without keys; a negative last_key counts from the end */
    int flags;
} CommandSpec;

typedef struct {
    CommandSpec places[COMMANDS_MAX]; /* open addressing, by a hash of the name */
    int count;                        /* at most half of the buckets, so a search always reaches an empty one */
} CommandTable;

/* Return the bucket that holds `name`, or the empty one where it belongs. */
size_t table_place(const CommandTable *table, const char *name, size_t size);
const CommandSpec *table_find(const CommandTable *table, const char *name, size_t size);
