/* Routing by slot at a router in front of a sharded cluster, without I/O. The C counterpart of
   cluster/router/routing_lane.py, which explains the order of commands.

   A client has an upstream to each shard that it uses. forward.c sends and numbers the commands on each, and
   Python settles each when it is lost, as at a follower. This part chooses the upstream, splits MGET into one
   part for each shard, and puts the replies into the client's order. Only a node's native path accepts such a
   part. After its Python path has answered CROSSSLOT, or if a primary lacks C, each slot has a part.

   WATCH, UNWATCH, a blocking command and a transaction for one slot are in flight alone. The transaction
   stays open until it has a reply. Keys count as watched once the primary has confirmed their WATCH, and
   their transaction is sent only on the same upstream.

   It never sends a command again. After a redirect or a lost reply it waits until no part is unanswered, and
   then returns all undelivered commands to Python, with their replies (cluster/router/returned_commands.py).
 */

#pragma once

#include "commands.h"

enum {
    ROUTED_SHARDS_MAX = 510, /* C knows the shards by indexes below this; Python serves any others */
    NO_SHARD = 0xFFFF,
    PARTS_IN_FLIGHT_MAX = 1024, /* no further command is sent while a client has this many */
    SLOT_COUNT = 16384,
};

typedef struct Upstream Upstream;

/* One client's upstream to one shard. */
typedef struct {
    Upstream *upstream; /* NULL if there is none */
    Buffer replies;     /* those that wait for earlier ones, each after its size, which is 0 if it is lost */
    size_t read;        /* a position in `replies`, while the parts of one command are looked up */
    /* For a link to a replica (zone_reads.h): */
    int64_t wanted_us; /* when C asked Python for the upstream; 0 once that has logged in */
    int64_t active_us; /* when its oldest read was sent, or data last arrived */
} ShardLink;

/* A client's commands in flight. They stay here until their replies are delivered. */
typedef struct {
    ShardLink *links; /* by the shard's index */
    uint32_t links_count;
    Buffer commands;     /* as the client sent them */
    Buffer records;      /* a `RoutedCommand` for each */
    Buffer parts;        /* the shard of each part, as `uint16_t` items; an unsplit command has one part */
    Buffer key_parts;    /* the part of each key of the split commands, as `uint16_t` items */
    uint32_t unanswered; /* parts */
    uint32_t split;      /* commands with keys in several slots */
    uint16_t last_shard; /* of the newest part */
    uint64_t layout;     /* the value of `Shards.layout` when the commands were sent */
    Buffer returned;     /* for Python: each command and its reply, as RESP bulk strings */

    CommandKind last_kind;   /* of the newest command */
    int watch_slot;          /* of the newest WATCH */
    uint64_t watch_upstream; /* the id of the upstream that has carried that WATCH */
} ShardedClient;

typedef struct {
    uint32_t size; /* of the command */
    uint32_t parts;
    uint32_t keys; /* 0 unless it is split */
} RoutedCommand;

typedef struct {
    uint64_t node;         /* as in `Upstream.leader`; 0 if the shard has no primary */
    uint64_t commit_index; /* a log index that the shard is known to have committed */
} ShardPrimary;

/* The keys of a split command that are in one shard or slot. */
typedef struct {
    uint16_t slot; /* of its first key */
    int keys, first_key;
} SplitPart;

typedef struct {
    uint16_t part;
    int next; /* the part's next key */
} SplitKey;

/* A router's knowledge of the cluster. Python sets all but the scratch space. */
typedef struct {
    uint16_t owners[SLOT_COUNT]; /* a shard's index, or NO_SHARD */
    uint64_t layout;             /* grows whenever `owners` changes */
    ShardPrimary primaries[ROUTED_SHARDS_MAX];
    bool keeps_total_order; /* otherwise only the order within each slot */
    bool splits;            /* otherwise MGET with keys in several slots is left to Python */
    /* Scratch space for one split command */
    uint16_t part_of_group[SLOT_COUNT]; /* valid only if that part's `slot` points back */
    Buffer parts, keys,
        replies; /* only their capacity is used, for `SplitPart`, `SplitKey` and `Slice` items */
} Shards;

void sharding_free_scratch(Shards *shards);
