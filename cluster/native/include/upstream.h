/* An upstream: a connection that belongs to one client, and that Python and C both use. One
   carries its commands from a follower of a plain cluster to the leader. The other carries its subscriptions, to the
   local engine or to the leader. At a router in front of a sharded cluster, one upstream for each shard replaces the first.

   Python opens an upstream, logs in on it, and decides when to close it (cluster/front/engine/upstreams.py), unless its
   client has no session (opening.h). C does the
   frequent work: forward.c sends data commands and delivers their replies, and pubsub.c delivers messages. All other
   received bytes go to Python. The leader therefore sees one session per client, whichever path a command takes. */

#pragma once

#include "lane.h"

typedef enum { UPSTREAM_COMMANDS, UPSTREAM_SUBSCRIPTIONS, UPSTREAM_SHARD } UpstreamKind;

/* An upstream's place at its client is its kind, plus its shard. */
enum { UPSTREAM_PLACE_SHIFT = 22, UPSTREAM_PLACES = UPSTREAM_SHARD + ROUTED_SHARDS_MAX, SEEN_SCRIPTS_MAX = 1024 };

enum { FIRST_NUMBER = 2 }; /* C gives commands the even numbers, and Python the odd ones */

/* What C does with the messages on a subscription upstream. */
typedef enum {
    DELIVERY_DIRECT,    /* sends them to the client as they arrive */
    DELIVERY_UNPACKED,  /* also sends those in a primary's batches, and keeps the position of the last batch */
    DELIVERY_COMMITTED, /* holds them until they are committed (message_batches.c) */
    DELIVERY_PYTHON,    /* passes them to Python */
} Delivery;

/* A committed entry of the log, and the offset at which the effects up to that entry end. */
typedef struct {
    uint64_t index, term, end;
} CommittedEntry;

typedef enum { MESSAGES_NONE, MESSAGES_REQUESTED, MESSAGES_UNCOMMITTED, MESSAGES_COMMITTED } MessageBatchState;

/* The next batch for a subscriber at a primary: the messages that precede the reply to one ROLE command. */
typedef struct {
    MessageBatchState state;
    bool is_wanted;                  /* even without messages, so that the subscriber's position advances */
    size_t scanned;                  /* the bytes of complete replies in `lane.received` */
    size_t messages_size, role_size; /* the batch's part of those bytes, once ROLE is answered */
    uint64_t offset;                 /* in the last reply to ROLE */
    CommittedEntry entry;            /* for MESSAGES_COMMITTED */
} MessageBatch;

/* The state with which Python hands a subscription upstream off (`BatchHandoff` in native_core.py). */
typedef struct {
    Slice position, messages;
    uint64_t offset;
    int protocol;
    bool is_for_forwarder;
    uint64_t handled_bytes; /* of all that C has passed to Python */
} BatchHandoff;

typedef struct PartialMessage PartialMessage;

struct Upstream {
    uint64_t id; /* the client's id, with the place at UPSTREAM_PLACE_SHIFT */
    UpstreamKind kind;
    uint32_t shard; /* its index, for UPSTREAM_SHARD; otherwise 0 */
    Client *client;
    uint64_t leader;    /* identifies the node to which commands go */
    Lane lane;          /* the buffers, the wire and the queue of replies. It is not in the front's table of lanes */
    Buffer for_python;  /* received bytes that Python has not taken yet */
    bool awaits_python; /* Python has not finished with the last messages, so later ones must wait */
    bool has_ended;     /* nothing more is sent or received */
    bool reports_end;   /* all that was received has been passed on, and Python must close the upstream */
    bool is_at_replica; /* it leads to a replica, has logged in there, and carries the reads of zone_reads.h */
    bool is_noted;      /* queued in `noted` */
    int64_t progress_us; /* since when `lane.out` has waited without a reply from the leader; 0 after a pause */
    /* For UPSTREAM_SUBSCRIPTIONS: */
    Delivery delivery;
    size_t reserved_bytes;   /* for the messages that it is reading from the engine (message_reads.c) */
    bool awaits_reservation; /* queued in `unreserved` */
    PartialMessage *partial; /* has the start of the incomplete string in `lane.received`, or is NULL */
    size_t partial_bytes;    /* the size of that start */
    Buffer position;       /* of the last batch that the client has got; empty if Python alone knows it */
    MessageBatch batch;    /* for DELIVERY_COMMITTED, like the next two */
    int protocol;          /* the subscriber's RESP version; also set if `is_at_replica` */
    bool is_for_forwarder; /* the client gets whole batches */
    /* See cluster/forwarder/forwarding_lane.py: */
    uint64_t next_number; /* for the next numbered command; 0 if the connection is not bound */
    uint64_t last_write;  /* a write is in flight while `lane.replies.left` is less than this */
    bool is_returned;     /* the leader has reported that it executed none of the commands in flight */
    /* If C has opened it: */
    uint64_t term; /* to which it is bound */
    char key[SESSION_KEY_BYTES];
    bool awaits_opening; /* the next reply is that to AZIMUTH.OPEN */
};

typedef struct {
    uint64_t leader;        /* commands are forwarded only on upstreams to this node; 0 if there is no leader */
    int64_t forwards_until_us; /* from then on no command is accepted or sent, because the node may have been paused */
    uint64_t commit_index;  /* a log index that is known to be committed */
    Buffer farewell;        /* the start of the leader's special replies (cluster/front/engine/forwarding.py) */
    Buffer to_flush, noted; /* FIFO queues of ids: upstreams with bytes to send, and with events for Python */
    Buffer delayed;         /* the ids that return to `to_flush` with the next `forwards_until_us` */
    Buffer uncommitted;     /* the ids of upstreams whose batch of messages waits for a commit, oldest first */
    Buffer unreserved;      /* the ids of those that are not read until they get a reservation, oldest first */
    size_t reserved_bytes;  /* the sum of the reservations */
    Buffer last_messages;   /* the last large output for a subscriber, which the next ones may share */
    PartialMessage *partial_messages; /* a list of those that a forwarder is receiving */
    uint64_t seen_scripts[SEEN_SCRIPTS_MAX]; /* hashes of the scripts that Python has had the chance to cache */
} Upstreams;
