/* Reads that a router sends to a replica in its own zone, without I/O. docs/internals/zone-reads.md explains
   why they are not stale. zone_reads.c is the router's side, and replica_reads.c that of the nodes.

   A *position* is a committed index of a shard's log. Each node tells a router its position ahead of all
   data that it sends (multiplex.h), and a primary *confirms* its position on request. The router sends a read
   with the highest position that it knows, and the replica runs the read once its keys are current as of that
   entry. A confirmation covers the reads that arrived before its request. One that is a *read lease* also
   covers later ones, for a limited time (cluster/node/router_leases.py).

   A *run* is a client's reads that are in flight together, of which some are at replicas. Nothing else of the
   client is in flight meanwhile. If any of them fails, all that are undelivered return to the client's input,
   and go to the primaries. */

#pragma once

#include "multiplex.h"
#include "sharding.h"
#include "uncommitted.h"

enum {
    ZONE_NODES_MAX = 1024,          /* C has no table for the nodes with higher numbers */
    ZONE_READ_BYTES_MAX = 32 << 10, /* of the command; a larger one goes to the primary */
    REPLICA_READ_WORDS = 4,         /* of AZIMUTH.READ before the client's command */
    ZONE_DATABASES_MAX = 16,
    USED_HASHES_MAX = 4096,
};

/* Why a primary gets a read that a replica in the router's zone could have answered. */
typedef enum {
    FALLBACK_NONE,
    FALLBACK_NO_REPLICA,  /* the zone has none that serves, or the last one has just failed */
    FALLBACK_CONNECTING,  /* the client has no connection to the replica */
    FALLBACK_PIPELINE,    /* the client has a command in flight that needs the primary */
    FALLBACK_UNCONFIRMED, /* the primary does not confirm its position */
    FALLBACK_BEHIND,      /* the replica has not applied the position in time */
    FALLBACK_UNAVAILABLE, /* it is silent, has closed the connection, or serves no reads now */
    FALLBACK_SLOT,        /* it does not serve the key's slot */
    FALLBACK_EXPIRY,      /* the reply depends on a clock */
    FALLBACK_ERROR,       /* the reply was an error, which the primary must repeat */
    FALLBACK_REASONS,
} Fallback;

typedef enum { READ_AT_PRIMARY, READ_IN_RUN, READ_WAITS } ReadPlan;

/* A router's knowledge of one shard. Requests for a confirmation are numbered by the time of their sending.
 */
typedef struct {
    /* Set by Python: */
    uint64_t primary;      /* a node's number; 0 if the shard has no primary */
    bool is_primary_local; /* that node is in the router's zone */
    uint64_t replica;      /* the node that gets the reads; 0 if there is none */
    uint16_t replica_link; /* the index of the clients' upstreams to it, among those to the shards */
    /* Set by C: */
    bool has_failed;         /* `replica` was reset to 0, and Python has not seen that */
    uint64_t position;       /* the highest that any node of the shard has reported */
    int64_t unknown_until;   /* data without a position have arrived after this request was sent */
    int64_t requested;       /* the last request to the primary */
    int64_t confirmed;       /* the last one that it has confirmed */
    int64_t primary_time_ms; /* its wall clock at that moment */
    int64_t leased;          /* the last request for which it has granted a read lease; 0 if there is none */
    int64_t awaited_us;      /* since when a confirmation is awaited; 0 if none is */
    bool wants_confirmation; /* a request is sent at the end of this turn */
    bool is_unconfirmed;     /* the last request was refused or not answered, so reads do not wait for one */
} ZoneShard;

typedef struct {
    uint16_t shard_plus_one; /* 0 if the node's shard is unknown */
    uint64_t reads, bytes;   /* that it has answered, and that it has sent, since the router's start */
} ZoneNode;

/* The router's state. */
typedef struct {
    bool is_on;
    int64_t lease_us; /* the duration of a read lease, from its request on; 0 if the router uses none */
    ZoneShard shards[ROUTED_SHARDS_MAX];
    uint32_t shards_count; /* all shards are at lower indexes */
    ZoneNode nodes[ZONE_NODES_MAX];
    int64_t last_request;  /* to any shard */
    int64_t unknown_until; /* the highest of any shard */
    uint64_t layout;       /* of the slots, at the last read */
    int64_t moved_until;   /* only later requests cover the keys that have moved before that layout */
    uint64_t fallbacks[FALLBACK_REASONS];
    /* Queues of clients' ids: */
    Buffer waiting; /* for a confirmation or a connection */
    Buffer running; /* have had a run since the last tick */
    Buffer
        wanted; /* need a connection to a replica; each id is followed by the shard's index as `uint64_t` */
} ZoneReads;

/* The keys that a replica has read since Python last took them (cluster/node/key_uses.py). */
typedef struct {
    Buffer keys[ZONE_DATABASES_MAX];  /* as bulk strings */
    size_t size;                      /* of all those buffers */
    uint64_t hashes[USED_HASHES_MAX]; /* of recent keys, to leave out repetitions */
} UsedKeys;

/* A node's state. */
typedef struct {
    /* On any node: */
    bool is_on; /* the node reports its position */
    Position position;
    bool counts_uses, notifies_misses; /* see `set_side_effects` in zone_binding.py */
    /* On a primary: */
    int64_t wall_offset_ms;     /* from `now_us` to the wall clock */
    int64_t announces_until_us; /* until then the followers learn of each commit at once */
    bool grants_leases;         /* set by Python */
    bool has_granted_lease;     /* since Python has last reset this */
    /* On a replica. An index counts as applied once the engine has reported the offset at which it ends. */
    uint64_t committed_index, committed_offset; /* what Python has applied; 0 unless the node serves reads */
    uint64_t polled_index, polled_offset;       /* earlier values of them, which ROLE is sent to check */
    bool is_polling;
    uint64_t engine_offset, applied_index;
    /* `unapplied` has the keys that the entries after `tracked_after` change, at least up to the committed
       entry `tracked_until`. Its `committed` is `engine_offset`. */
    Uncommitted unapplied;
    uint64_t tracked_after, tracked_until; /* `tracked_until` is 0 if no entry is tracked */
    int64_t tracks_until_us;
    uint64_t wanted_index;  /* the highest for which a read waits */
    uint32_t slots_version; /* changes with the served slots */
    uint64_t slots_index;   /* once it is applied, the engine has the keys of all those slots */
    Buffer waiting;         /* the ids of clients */
    Slice expiry_probe;     /* the script in cluster/engine/protocol.py */
    UsedKeys used;
} ReplicaReads;

/* A client's state. An offset in its input counts all bytes that it has ever sent. */
typedef struct {
    bool is_in_run;    /* or, at a replica, has AZIMUTH.READ in flight; valid only while `inflight` > 0 */
    bool is_waiting;   /* its next command waits for a confirmation, a connection or the replica's engine */
    bool is_queued;    /* in `waiting` */
    bool is_listed;    /* in `running` */
    bool is_excluded;  /* set by Python for CLIENT TRACKING and NO-TOUCH */
    Fallback fallback; /* of the reads up to `fallback_until`, and of a run that has failed */
    bool has_run_failed;
    uint64_t fallback_until; /* the reads that end at or before this offset go to the primaries */
    uint64_t last_other;     /* a command that no replica may run is in flight while `answered` is less */
    int64_t mark; /* the input up to `marked_until` had arrived before the request after this one */
    uint64_t marked_until;
    uint64_t marked_at; /* `mark` has been checked for the command that begins one byte before this offset */
    int64_t delayed_since_us; /* since when the command at `delayed_at` has been delayed */
    uint64_t delayed_at;      /* one more than that command's offset */
    uint64_t missed_index; /* at a replica: a read has timed out on this entry, so later ones do not wait */
} ZoneClient;
