/* The state that keeps the commands of different clients in the order of their arrival. The C counterpart of
   cluster/front/lanes/arrival_order.py, which explains the rule.

   C reads the input of all clients, so it also keeps the order for the commands that Python runs: it
   announces input to a session only when that input need not wait, and the session reports when it has sent
   the commands (cluster/front/session/order_release.py). */

#pragma once

#include "bytes.h"

enum { ORDER_BUCKETS = 4096, ACCESS_KINDS = 4 };

typedef struct Arrival Arrival; /* commands that the engine may not have read yet (order.c) */
typedef struct Mark Mark;       /* one access of an arrival */

/* A read or write of a key or channel. The bits above these two are a hash of the name, or 0 for all names.
 */
typedef uint64_t Access;
enum { ACCESS_WRITES = 1, ACCESS_IS_CHANNEL = 2 };

/* What some commands access (accesses.c). */
typedef struct {
    Buffer items;     /* `Access` items */
    bool may_publish; /* a script may write any channel */
    bool is_complex;  /* a command is a script, uses channels, or accesses all keys */
    bool has_keyless; /* a command has neither keys nor channels */
    uint64_t shards; /* at a router with shards: a bit for each shard, and the highest one for all channels */
} Accesses;

/* Why commands no longer delay later ones. See `Release` in cluster/front/lanes/arrival_order.py. */
typedef enum { RELEASE_DONE, RELEASE_WRITTEN, RELEASE_OUTAGE } Release;

/* A client's part of the state. A position counts the bytes of the client's input since it connected. */
typedef struct {
    Arrival *oldest, *newest; /* of those whose commands are not sent */
    int64_t input_end;        /* the position behind the last byte that was read */
    int64_t marked_until;     /* the input before it has its arrivals, or is in `incomplete` */
    int64_t searched_until;   /* for commands that keep their place behind commands in flight */
    int64_t exempt_until;     /* the commands before it neither wait nor delay others */
    Buffer incomplete;        /* a copy of an incomplete command or transaction, which Python may borrow */
    uint64_t shards;          /* of its arrivals since it was last idle in C */
    uint64_t advanced_in;     /* the call of `order_advance` that last ended one of its waits */
    uint64_t idle_from_batch; /* as in `Lane`, for its lane with settings in Python; 0 if that is not idle */
    size_t mark_bytes;        /* the memory of its arrivals */
    bool has_announced;       /* Python must release an arrival. Only Python's calls change this */
    bool is_suspended;        /* Python takes no input now, so that further input has no order */
    int64_t waited_us;        /* at a forwarder: how long the input has waited that Python gets next */
} ClientOrder;

typedef struct {
    Arrival *oldest, *newest;       /* including the finished ones that are not freed yet */
    uint64_t numbered;              /* the arrivals so far */
    uint64_t advances;              /* the calls of `order_advance` so far */
    bool has_follower;              /* the last call has resumed a client whose lane has settings */
    uint32_t waiting;               /* the arrivals that wait for another */
    uint32_t of_kind[ACCESS_KINDS]; /* the unfinished arrivals that have each kind of access */
    /* Commands on one lane keep their order, so they are marked only when another lane is used. */
    uint64_t unmarked_lane, first_unmarked; /* a lane's id or 0, and the number of a reply on that lane */
    /* Batches are numbered over all lanes. The engine has read from all batches before an answered one. */
    uint64_t batches_flushed, batch_answered;
    Accesses accesses; /* scratch space */
    /* The newest marks, by the low bits of their access: of all names, and by the hash of one name */
    Mark *wildcards[ACCESS_KINDS], *buckets[ORDER_BUCKETS][2];
} Order;

/* Return whether a client's state needs no update while it has no input. */
static inline bool order_is_idle(const ClientOrder *own) {
    return own->oldest == NULL && own->incomplete.data == NULL && own->shards == 0;
}
