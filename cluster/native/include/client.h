/* A client of the native path. Its parts mirror those of the Python session (cluster/front/session/).

   C keeps a client's input. At the first command that C cannot handle, the client waits until it has nothing in
   flight, and is then handed off: Python borrows a run of its commands (borrow.c), and C continues after their replies.
   The client's state moves to Python: the commands of an open transaction, the watched keys, and the lane on which they
   are watched. Python borrows further runs while it has such state.
   A lane with settings, such as CLIENT TRACKING, moves in both directions. */

#pragma once

#include "buffer_limits.h"
#include "client_record.h"
#include "commands.h"
#include "ledger.h"
#include "order.h"
#include "sharding.h"
#include "tls.h"
#include "zone_reads.h"

enum {
    LARGE_REQUEST_BYTES = 64 << 10, /* see large_requests.c */
    WATCH_BYTES_MAX = 512 << 10,    /* of a client's WATCH commands; more go to Python */
    RUN_BYTES_MAX = 64 << 10,          /* of the whole commands that Python borrows at a time */
    WRITE_COPIES = 8,               /* as in cluster/front/engine/memory_meter.py */
};

typedef enum {
    HERE,       /* the native path handles the client's commands */
    LEAVING,    /* the next command is for Python, but earlier replies are pending */
    HANDED_OFF, /* Python borrows the client's commands */
} Holder;

/* Why a client was handed off to Python. */
typedef enum {
    REASON_NONE,        /* C can handle the command */
    REASON_UNAVAILABLE, /* this node does not serve commands in C */
    REASON_HELD,        /* commands must wait or be observed, as during a failover, CLIENT PAUSE or MONITOR */
    REASON_COMMAND,     /* only Python implements the command */
    REASON_ARGUMENTS,   /* the arguments are invalid, or a rare form */
    REASON_SLOT,        /* the keys are in several slots, or in one that is not served here */
    REASON_SIZE,        /* the command or transaction is large */
    REASON_PROTOCOL,    /* the input is not strict RESP, or stays incomplete */
    REASON_SCRIPT,      /* Python has not seen the script yet, or must check what scripts write */
    REASON_EFFECTS,     /* the command's effects may be too large for a log entry */
    REASON_TRANSACTION, /* the command needs Python only because it is inside, or outside, a transaction */
    REASON_WATCH_LOST,  /* the next EXEC must fail, or the lane with the client's settings is lost */
    REASON_BACKLOG,     /* too many commands or replies are buffered */
    REASON_UNBLOCKED,   /* the node interrupted a blocking command, which must run elsewhere */
    REASON_CLOSED,      /* the client has sent EOF */
    REASON_CONNECTING,  /* Python must first open a connection to the leader */
} HandoffReason;

typedef struct Lane Lane;

/* Replies that C gives by itself, and has not sent yet: OK to MULTI, and QUEUED to the commands after it. */
typedef struct {
    bool ok;
    uint32_t queued;
} Acknowledgements;

typedef struct {
    bool is_open;
    Buffer commands; /* as the client sent them */
    uint32_t count;
    Acknowledgements owed;
} Transaction;

typedef struct {
    Buffer commands; /* the WATCH commands since the last EXEC or UNWATCH */
    bool is_lost;    /* the engine no longer detects changes of these keys */
} Watch;

/* The counts that decide which shared lane a client uses (bulk_reads.c). */
typedef struct {
    size_t in_round;       /* reads since the client had nothing in flight */
    size_t in_transaction; /* reads since MULTI */
    uint32_t bulk_rounds;  /* for how many more rounds its pipelines use the bulk lane */
    bool is_bulk;          /* this round uses it */
} Reads;

/* A large command or transaction that is arriving (large_requests.c). */
typedef struct {
    size_t input_bytes; /* of the incomplete command, when it was last scanned; 0 if there is none */
    uint64_t number;    /* the client's `record.commands` at that time */
    size_t start;       /* the command's position in `input` */
    CommandScan scan;
    size_t bytes;       /* of the command and the transaction, as counted in the front's totals */
    size_t swept_bytes; /* `bytes` at the last sweep */
} LargeRequest;

/* A blocking command stays at the start of `input` until it is answered, so that it can be run again. */
typedef struct {
    size_t size; /* of the command; 0 if none is in flight */
    int slot;
    bool waits;                 /* it is on the dedicated lane, and the engine has not answered */
    bool is_repeatable;         /* false for XREAD with `$`, which would mean a later position */
    bool is_interrupted;        /* the node has sent CLIENT UNBLOCK, for a failover or a slot migration */
    bool is_requeued;           /* it has waited and is still to be sent, and Python has not yet taken `since_us` */
    int64_t since_us;           /* when it was sent */
    uint64_t immediate_replies; /* how many blocking commands in a row found data without a wait */
} Blocking;

typedef struct {
    uint64_t id;
    Holder holder;
    HandoffReason reason; /* of the last handoff */
    uint32_t inflight;    /* unanswered commands */
    uint64_t answered;    /* total commands that were in flight and are answered */
    bool backpressured;   /* the client does not read its replies, so no more commands are accepted */
    bool ended;           /* the client has sent EOF */
    bool gone;            /* closed and without buffers; kept only while commands are in flight */
    bool must_close;      /* a reply was lost, and the client would not understand the error */
    bool has_events;      /* queued in `with_events`: has replies to send or must be handed off */
    bool python_notified; /* Python knows of the handoff and has not asked for more input */
    Buffer input;         /* starts with the first command that was not accepted, or with the blocking command */
    size_t announced;     /* the bytes at the start of `input` that Python knows of and may borrow */
    Buffer out;           /* unsent replies */
    ClientRecord record;
    bool lacks_session; /* C has admitted the client, and Python does not know it yet (admission.h) */
    bool has_new_login, has_taken_login; /* of such a client: Python takes its login to ask for a ticket */
    /* Set by Python, or by a cached command: */
    bool needs_login; /* the client may run nothing but a cached login */
    Buffer greeting; /* the commands that give a new lane this client's database, user and RESP version */
    bool readonly;   /* the client has sent READONLY */
    bool closes_in_doubt;
    bool is_restricted; /* a subscriber in RESP2, which may run no data command */
    bool may_not_transact; /* its user lacks MULTI, EXEC or UNWATCH, so Python checks these commands */
    bool has_failed_watch; /* Python decides whether the next transaction may run */
    bool forwards;      /* Python has logged in on the upstream to the leader, and awaits no reply there */
    bool has_settings;  /* CLIENT TRACKING or NO-TOUCH is on, so all commands need the lane that Python has passed */
    bool is_forwarded;  /* the connection comes from a router or another node */
    bool is_bound;      /* a forwarder's connection, which may number its commands (cluster/front/settlement/) */
    CommandId id_of_command; /* the key of such a connection, and the number of the command that is being dispatched */
    int64_t progress_us;     /* since when forwarded commands are in flight without a reply; 0 after a lost connection */
    Upstream *upstreams[2]; /* by `UpstreamKind`; NULL if there is none */
    ShardedClient sharded;  /* at a router in front of a sharded cluster */
    ZoneClient zone;
    /* Lanes have no order between them, so all commands in flight are on one. */
    Lane *lane;           /* valid only while `inflight` > 0 */
    Lane *dedicated;      /* for WATCH and blocking commands; NULL if there is none */
    uint64_t shared_lane; /* the id of the shared lane that the client used last */
    Reads reads;
    Transaction transaction;
    Watch watch;
    Blocking blocking;
    LargeRequest large;
    ClientOrder order;
    /* See reply_cache.c: */
    Buffer cached_replies; /* those that wait for the replies to commands in flight */
    /* See client_memory.c: */
    size_t reply_bytes;    /* of large replies that are still in a lane */
    size_t reported_bytes; /* the client's memory as Python last learnt it */
    bool has_grown;        /* queued in `grown` */
    uint32_t read_window;  /* a read waits while more commands than this are in flight */
    uint32_t extra_reads;  /* taken from the front's allowance, until nothing is in flight */
    size_t command_bytes;  /* an estimate for the commands in flight */
    size_t large_reply_bytes; /* the size of the last reply if that was large, and otherwise 0 */
    size_t expected_bytes;    /* of the large replies to the reads in flight, and of the copies of the writes */
    /* Used by the data thread: */
    Wire wire;
    uint32_t interest; /* the events registered with epoll */
    bool noted;          /* queued in `noted` for Python */
    bool may_block;      /* may be blocked in the engine, on one of Python's connections */
    bool closing;        /* close once all replies are sent */
    bool lost;           /* the connection is gone, and Python must be notified */
} Client;

static inline bool is_watching(const Client *client) { return buffer_size(&client->watch.commands) > 0; }
