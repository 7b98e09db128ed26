/* The scripts that Python has seen, and how to send each of them to the engine.

   Python checks, caches and edits a script when a client first sends it (cluster/front/commands/scripts.py), and then
   adds the result here. It empties the table whenever a result may be outdated. Python owns the memory of all
   slices. */

#pragma once

#include "commands.h"

enum { SCRIPTS_MAX = 2048, DIGEST_BYTES = 40 };

/* The engine reports errors with the digest of the edited script, which the client does not know. */
typedef struct {
    char engines[DIGEST_BYTES], clients[DIGEST_BYTES];
} DigestPair;

typedef struct {
    const CommandSpec *spec; /* EVAL, EVALSHA or an _RO form, because each is checked differently; NULL if empty */
    Slice given;             /* the script or digest that clients send */
    Slice replacement;       /* the script or digest that the engine gets */
    Slice last_argument;     /* appended to the command, unless it is empty */
    DigestPair digests;
    bool is_edited, writes, mentions_publish;
} Script;

typedef struct {
    Script places[SCRIPTS_MAX]; /* open addressing; Python fills at most half of the buckets */
} ScriptTable;

/* Return the bucket that holds the script, or the empty one where it belongs. */
Script *script_place(ScriptTable *table, const CommandSpec *spec, Slice given);
/* Replace the engine's digests with the client's in the error reply `text`. `pairs` holds `DigestPair` items. */
void restore_digests(char *text, size_t size, Slice pairs);
