/* The native path's command table, and where a command's keys are. The table holds all of the engine's commands, so
   that effects can be looked up too. Python fills it in (cluster/front/engine/native_commands.py). */

#pragma once

#include "bytes.h"

enum {
    COMMAND_NAME_MAX = 32,
    COMMANDS_MAX = 2048,
    ARGS_MAX = 11000, /* that fit into a front's scratch space */
    KEY_SPECS_MAX = 2,
    KEY_RANGES_MAX = 4,
    PYTHON_OPTIONS_MAX = 2,
    OPTION_BYTES_MAX = 12,
};

typedef enum {
    KIND_PYTHON,    /* only the Python path runs it */
    KIND_DATA,      /* the engine executes it */
    KIND_CONTAINER, /* its subcommands are in the table as `container|subcommand` */
    KIND_MULTI,
    KIND_EXEC,
    KIND_WATCH,
    KIND_UNWATCH,
} CommandKind;

/* What must be checked or changed before the engine gets the command (translation.c). */
typedef enum {
    RULE_NONE,
    RULE_SCRIPT,       /* the first argument is a script or its digest */
    RULE_LUA,          /* always replaced with `lua` */
    RULE_HDEL,         /* replaced with `lua` if it names several fields */
    RULE_FIELDS,       /* likewise, with the fields from the fifth word on */
    RULE_FIELD_EXPIRY, /* likewise, with options before the keyword FIELDS */
    RULE_XREADGROUP,
    RULE_SPOP,
    RULE_JSON_PATH,    /* left to Python if its path may have several matches */
    RULE_JSON_UPDATE,  /* left to Python if it repeats a key, or a path has `..`, a filter or a huge number */
    RULE_JSON_READ,    /* left to Python if an argument has a huge number */
    RULE_VALKEY_JSON_STEP,   /* left to Python if an argument may have a slice with a huge step */
    RULE_VALKEY_JSON_SET,    /* likewise, or if it repeats a key, or a name in a path may have `/` or `~` */
    RULE_VALKEY_JSON_UPDATE, /* left to Python for several matches, a deep value or an unusual number */
    RULE_SPUBLISH, /* left to Python if the channel may be reserved */
} CommandRule;

enum {
    COMMAND_READS_A_KEY = 1, /* reads exactly one key and does nothing else */
    COMMAND_MAY_WRITE = 2,
    COMMAND_CHANGES_KEYS = 4, /* as an effect that names no key, it may change any key */
    COMMAND_BLOCKS = 8,
    COMMAND_BLOCKS_WITH_OPTION = 16, /* blocks only with the option BLOCK */
    COMMAND_RUNS_SCRIPT = 32,        /* runs a script that may write keys that it has not declared */
    COMMAND_NEEDS_MEMORY = 64,       /* the engine refuses it above `maxmemory` */
    COMMAND_STORES = 128,            /* the word after STORE or STOREDIST is a key too */
    COMMAND_LIMITS_NAMES = 256,      /* left to Python if its first or second argument exceeds HASH_NAME_BYTES_MAX */
    COMMAND_READS_AT_REPLICAS = 512, /* a replica gives the primary's reply, unless a key expires (zone_reads.h) */
    COMMAND_READS_FIELDS = 1024,     /* of a hash, which can expire one by one */
    COMMAND_DOES_NOT_TOUCH = 2048,   /* a read that does not count as a use of its keys */
    COMMAND_LISTS_KEYS = 4096,       /* lists or counts the keys of all slots */
};

enum { HASH_NAME_BYTES_MAX = 1 << 10 }; /* as in cluster/rdb/values.py */

/* The fields are explained at `KeySpec` in cluster/front/protocol/key_spec.py. */
typedef struct {
    char keyword[OPTION_BYTES_MAX]; /* in lower case; empty if there is none */
    int begin;
    bool counted;
    int last_key, limit, count_at, first_at, step;
} KeySpec;

typedef struct {
    char name[COMMAND_NAME_MAX]; /* in lower case */
    int name_size;               /* 0 for an empty bucket */
    int arity;                   /* includes the name; a negative value is a minimum */
    CommandKind kind;
    CommandRule rule;
    int flags;
    int key_specs_count;
    KeySpec key_specs[KEY_SPECS_MAX];
    /* With one of these words after its first argument, the command is left to Python. */
    char python_options[PYTHON_OPTIONS_MAX][OPTION_BYTES_MAX];
    Slice lua; /* the script of cluster/front/commands/determinism.py; Python owns the memory */
} CommandSpec;

typedef struct {
    CommandSpec places[COMMANDS_MAX]; /* open addressing, by a hash of the name */
    int count;                        /* at most half of the buckets, so a search always reaches an empty one */
    const CommandSpec *last_found;    /* by `table_find_cached`; must be set to NULL when the table changes */
} CommandTable;

/* Return the bucket that holds `name`, or the empty one where it belongs. */
size_t table_place(const CommandTable *table, const char *name, size_t size);
/* Return the spec of the command or subcommand in `args`, or NULL if it is unknown. */
const CommandSpec *table_find(const CommandTable *table, const Slice *args, int count);
/* Return the same as `table_find`, but faster if the previous call found the same command. */
const CommandSpec *table_find_cached(CommandTable *table, const Slice *args, int count);

typedef struct {
    int first, last, step; /* argument positions; `last` is included */
} KeyRange;

/* Store the positions of the command's keys in `ranges`, which has room for KEY_RANGES_MAX. Returns the number of
   ranges, or -1 if the arguments are invalid. */
int find_keys(const CommandSpec *spec, const Slice *args, int count, KeyRange *ranges);
/* Return whether the engine takes `argument` for the lower-case option `word`. It ignores the letter case, and a zero
   byte with everything after it. */
bool option_is(Slice argument, const char *word);
/* Return the position of the first argument from `start` on for which `option_is` holds, or 0. */
int find_word(const Slice *args, int count, int start, const char *word);
