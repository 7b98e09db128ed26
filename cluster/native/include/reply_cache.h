/* The replies that Python has given to commands such as PING, and that C may repeat.

   An entry applies only to the same bytes from a client with the same database, user and RESP version. So C
   checks neither arguments nor permissions. Python chooses the commands (front/session/native_link.py),
   empties the cache whenever a permission may change, and owns the memory of all slices. */

#pragma once

#include "commands.h"

enum { CACHED_REPLIES_MAX = 512, CACHED_COMMAND_BYTES_MAX = 256 };

typedef struct {
    const CommandSpec *spec; /* NULL in an empty bucket */
    Slice greeting, command, reply;
    bool sets_name; /* the command changes the client's name or library, so Python must apply it later */
    uint64_t calls; /* since Python last took the count */
} CachedReply;

typedef struct {
    CachedReply places[CACHED_REPLIES_MAX]; /* open addressing; Python fills at most half of the buckets */
} ReplyCache;

/* Return the bucket that holds the reply to `command`, or the empty one where it belongs. */
CachedReply *reply_cache_place(ReplyCache *cache, Slice greeting, Slice command);
