/* A lane: one connection to the engine, with its own batch of commands and queue of replies. The C counterpart of
   cluster/front/engine/lane.py.

   Clients with the same database, user and RESP version share a lane. A client gets a dedicated lane for WATCH and
   blocking commands. C creates a lane when it needs one and queues commands on it at once; Python supplies the
   connection. No command is sent until the engine has accepted the lane's greeting, so none can run as another user or
   in another database. A batch is sent when the previous one is answered. On a primary it ends with ROLE, whose reply
   has the replication offset that the gate waits for. */

#pragma once

#include "client.h"

enum {
    BATCH_BYTES_MAX = 1 << 20,
    LARGE_REPLY_BYTES = 16 << 10, /* counts as its client's memory while it is still in the lane */
    CONNECTING_MAX = 32,  /* lanes whose greeting is unanswered; more could overflow the engine's listen backlog */
    CONGESTED_BYTES = 4 << 20, /* of replies in a bulk lane; then another one is opened for other clients */
    SHARED_LANES_MAX = 16,     /* beyond which congestion opens no further lane */
    IDLE_SWEEPS_MAX = 10, /* then an unused lane is closed */
};

typedef enum {
    ROUTE_NONE,    /* commands are not served in C */
    ROUTE_PRIMARY, /* replies pass the gate */
    ROUTE_REPLICA, /* the engine has only committed data, so replies are released as they arrive */
    ROUTE_LEADER,  /* commands are forwarded to the leader of a plain cluster (forward.c), and no lanes are used */
    ROUTE_SHARDS,  /* likewise, to the primary of each key's shard (sharding.c) */
} Route;

typedef enum {
    LANE_WANTED,   /* waits for its connection */
    LANE_GREETING, /* waits for the replies to its greeting */
    LANE_READY,
    LANE_CLOSED, /* the owner of the connection must close it and call `lane_free` */
} LaneState;

typedef enum {
    REPLY_ROLE, /* to the lane's own ROLE */
    REPLY_COMMAND,
    REPLY_EXEC,
    REPLY_WATCH,
    REPLY_UNWATCH,
    REPLY_REPLICA_READ, /* to the transaction of an AZIMUTH.READ (replica_reads.c) */
    REPLY_ATTEMPT,  /* to a blocking command that was sent inside MULTI, so that it cannot block */
    REPLY_BLOCKING, /* to a blocking command on a dedicated lane */
} ReplyKind;

/* How the ledger counts a numbered command. */
typedef enum { PROGRESS_NONE, PROGRESS_RUNNING, PROGRESS_BLOCKED } Progress;

/* See `RequestKind` in cluster/front/engine/forwarded.py. */
typedef enum { REQUEST_READ, REQUEST_WRITE, REQUEST_WATCHED_EXEC, REQUEST_WATCH, REQUEST_REPEATABLE, REQUEST_UNSETTLED } RequestKind;

/* A command or transaction in flight, and then its reply. */
typedef struct {
    ReplyKind kind;
    Client *client;    /* NULL for ROLE. Must not be used once `is_done` is set */
    uint64_t number;   /* counts the commands of all lanes */
    uint64_t sequence; /* the reply is the client's next one when `client->answered` has this value */
    uint64_t key;      /* the key's hash for a single-key read; otherwise 0 */
    bool writes, runs_script;
    bool delays_entry;             /* counted in `writes_submitted`, and not yet in `writes_executed` */
    bool is_damaged;               /* its client has gone, and the text is not what that client would have got */
    bool is_discarded;             /* its client has gone, and the text was too large to keep */
    bool is_done;                  /* released or failed */
    Acknowledgements owed;         /* sent to the client before this reply */
    uint32_t skipped;              /* engine replies still expected before the one for the client */
    uint32_t probes;               /* elements at the end of EXEC's reply that the client did not ask for */
    size_t command_start, command_size, digests_start, digests_size; /* locations in the batch */
    CommandId id;                  /* of a numbered command; a forwarder sets only the number */
    Progress progress;
    /* For REPLY_REPLICA_READ: */
    bool checks_user, checks_fields, touches_keys;
    uint8_t database;
    uint32_t slots_version;
    /* Set by a forwarder: */
    RequestKind request;
    bool is_repeatable; /* it can be put back into the client's input */
    uint32_t replies;   /* how many the leader sends */
    uint64_t since;     /* a log index that was committed before the command was sent */
    /* Set when the engine answers: */
    uint64_t position;         /* in the stream of all replies on this lane */
    size_t skipped_size, size; /* `size` includes the skipped replies */
    size_t charged;            /* the part of the client's `reply_bytes` that is for this reply */
    uint64_t begin;            /* the command started at or after this replication offset */
    /* Set by the next ROLE: */
    uint64_t offset; /* the command ended at or before this replication offset */
    uint64_t stamp;  /* the number of that ROLE reply, counted over all lanes */
    int64_t stamped_us;
} Reply;

/* Replies in command order. The counters number them from the start of the lane: left <= stamped <= answered <= sent
   <= queued. */
typedef struct {
    Buffer queue;      /* `Reply` items, starting at number `left` */
    uint64_t left;     /* all earlier replies have been released */
    uint64_t checked;  /* all earlier replies were checked for out-of-order release */
    uint64_t stamped;  /* all earlier replies have their replication offset */
    uint64_t answered; /* all earlier replies have arrived from the engine */
    uint64_t sent;     /* all earlier commands have been flushed */
    uint64_t queued;
    size_t kept_bytes; /* of the large replies without an offset that are kept only for their records */
} Replies;

typedef struct {
    Buffer commands;
    Buffer digests; /* a `DigestPair` for each edited script among the commands */
} Batch;

struct Lane {
    uint64_t id;
    LaneState state;
    bool is_gated;
    bool is_dedicated;
    bool is_bulk;  /* the second shared lane for its greeting (bulk_reads.c) */
    Client *owner; /* of a dedicated lane that is neither closed nor abandoned */
    bool has_settings; /* a dedicated lane from Python with CLIENT TRACKING or NO-TOUCH, which may carry pushes */
    Buffer greeting;
    int greeting_replies;  /* still expected */
    int64_t engine_client; /* a dedicated lane's CLIENT ID in the engine; 0 until it is known */
    int idle_sweeps;
    bool must_flush, is_at_gate, has_failed; /* whether the lane is in each of the front's queues */
    Lane *next_closed;
    /* To the engine */
    Batch gathered, last_batch; /* the next batch, and the one that was flushed last */
    uint64_t last_batch_first;  /* the number of the first reply to `last_batch` */
    uint64_t idle_from_batch;   /* the first one after the last reply on this lane; 0 before any reply */
    uint64_t batch_number;      /* of `last_batch`, counted over all lanes (order.h) */
    size_t commands_since_role;
    size_t bytes_since_role;
    bool has_script_since_role; /* or a transaction */
    bool has_unsent_numbered;   /* `gathered` has a numbered command */
    bool is_held;               /* in the front's queue `held` */
    uint64_t held_until;        /* see `ledger_may_start` */
    Buffer out;                 /* flushed and not yet written */
    bool is_working;            /* the engine is executing a batch that cannot block */
    int64_t works_since_us;     /* when the batch was flushed, or its last ROLE was answered */
    uint64_t slow_until;        /* the replies below this number may have waited for a slow command */
    uint64_t offset_before;     /* the unanswered commands start at or after this replication offset */
    /* From the engine */
    Buffer received;          /* starts at the first unreleased reply */
    uint64_t received_before; /* bytes already removed from `received` */
    uint64_t scanned;         /* the position up to which whole replies were found */
    ReplyScan scan;
    Replies replies;
    Buffer pushes; /* moved out of `received`, and not yet released (pushes.c) */
    bool is_parked; /* its oldest reply waits for a commit or for the proof of leadership */
    size_t counted_gathered, counted_received, counted_parked; /* this lane's share of the front's totals */
    /* Used by the data thread: */
    Wire wire;
    bool awaits_writable;
};

/* The errors for commands whose replies are lost. */
typedef struct {
    Slice in_doubt;  /* for a possible write */
    Slice try_again; /* for a read */
    Slice undone;    /* if not empty: for a write that started at or after the offset `undone_from` */
    uint64_t undone_from;
    bool disconnects; /* a client without a write, or with `closes_in_doubt`, gets no error and must be closed */
    bool is_refusal;  /* the commands were not sent, so that a bound client gets the error too */
} LostReplies;

static inline Reply *reply_at(const Lane *lane, uint64_t number) {
    return (Reply *)buffer_start(&lane->replies.queue) + (number - lane->replies.left);
}

/* Return the received bytes at a position in the lane's stream of replies. */
static inline char *lane_text(const Lane *lane, uint64_t position) {
    return buffer_start(&lane->received) + (position - lane->received_before);
}
