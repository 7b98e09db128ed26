/* The commands that the common path knows: those of a single piece, with keys at fixed places. What each is,
   Python reads from the engine (cluster/front/protocol/command_table.py) and says here once. */

#pragma once

#include "bytes.h"

enum {
    COMMAND_IS_COMMON = 1,    /* clients' commands of this name may go the common path */
    COMMAND_READS_A_KEY = 2,  /* one, and does nothing else */
    COMMAND_MAY_WRITE = 4,
    COMMAND_CHANGES_ANY = 8,  /* as an effect, any key may be another one after it; else those that it names */
    COMMAND_UNLESS_KEEPTTL = 16, /* not common with that option (cluster/front/commands/determinism.py) */
};

enum { COMMAND_NAME_MAX = 32, COMMANDS_MAX = 2048, ARGS_SEEN = 64 };

typedef struct {
    char name[COMMAND_NAME_MAX]; /* in lower case */
    int name_size;               /* 0: no command */
    int arity;                   /* with the name; negative: at least so many */
    int first_key, last_key, key_step; /* first_key is 0 if it names none; last_key may count from the end */
    int flags;
} CommandSpec;

typedef struct {
    CommandSpec places[COMMANDS_MAX]; /* by a hash of the name */
    int count;                        /* at most half of them: a search ends at an empty place */
} CommandTable;

size_t table_place(const CommandTable *table, const char *name, size_t size); /* where it is, or belongs */
const CommandSpec *table_find(const CommandTable *table, const char *name, size_t size);
