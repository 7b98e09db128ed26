/* Which keys have changes that the log has not committed yet: cluster/shard/uncommitted.py in C.

   Keys are known by a hash of 64 bits. Two keys with the same one make a read wait without need, never the
   other way round. */

#pragma once

#include "commands.h"

/* Known at a time; beyond, all reads wait for the next commit. So few stay in the processor's cache. */
enum { CHANGED_KEYS = 1 << 13 };

typedef struct {
    uint64_t key;
    uint64_t until; /* the change is committed when this offset is */
} ChangedKey;

typedef struct {
    ChangedKey keys[CHANGED_KEYS];
    uint64_t tapped;    /* how much of the stream of effects is known */
    uint64_t committed; /* how much of it is */
    uint64_t all_until; /* before that offset is committed, any key may have changed */
    Buffer unread;      /* begins with an effect of which not all has come … */
    ReplyScan scan;     /* … and how far we have looked for its end */
} Uncommitted;

/* The next bytes of the stream, cut anywhere. False: no memory. */
bool uncommitted_effects(Uncommitted *uncommitted, const CommandTable *table, const char *data, size_t size);
uint64_t key_hash(const char *key, size_t size);
bool uncommitted_is_clean(const Uncommitted *uncommitted, uint64_t key);
