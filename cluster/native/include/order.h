/* The state that keeps the commands of different clients in the order of their arrival (order.c).

   Most commands enter the stream to the engine when they are read. A *delayed* command cannot, because it
   needs Python, a new lane, or the replies to its client's earlier commands. It gets an `Arrival`, and its
   keys and channels are marked with that record's number. A later command waits only if it names one of them,
   and one of the two commands writes. It is then delayed too, and runs when all earlier arrivals are
   finished; at a router, those for the same shards. No other command waits, because its order cannot be
   observed. */

#pragma once

#include "bytes.h"

enum {
    ORDER_BUCKETS = 4096,
    ARRIVAL_US_MAX = 250000, /* after which an arrival counts as finished, so that no command waits longer */
};

/* Commands of one client that were read together, and that may not have reached the engine. */
typedef struct {
    uint64_t client;   /* the id of the client that waits for the earlier arrivals; 0 if none does */
    uint64_t previous; /* the number of the client's previous arrival */
    bool is_unsent;    /* the commands are in the client's input, or Python has them */
    uint64_t lane;     /* the lane that has them until the engine has certainly read them; 0 if none */
    uint64_t reply;    /* the number of their last reply on that lane */
    uint64_t shards;   /* at a router with shards: a bit for each shard that they use, and one for channels */
    int64_t since_us;
    bool is_forwarded; /* the node was a forwarder at that time */
} Arrival;

/* The numbers of the last arrivals that read and that write a key. */
typedef struct {
    uint64_t read, write;
} Marks;

typedef struct {
    uint64_t hash; /* of the key; 0 if the marks are those of several keys */
    Marks marks;
} OrderBucket;

typedef struct {
    Buffer arrivals;   /* `Arrival` items, starting at the number `finished` + 1 */
    uint64_t finished; /* all arrivals up to this number are finished */
    uint32_t waiting;  /* the arrivals that have a `client` */
    /* Batches are numbered over all lanes. The engine has read all batches before one that it has answered.
     */
    uint64_t batches_flushed, batch_answered;
    Marks all_keys;             /* of FLUSHALL, and of subscriptions to keyspace notifications */
    Marks all_channels;         /* of subscriptions to patterns */
    uint64_t last_connecting;   /* at a forwarder: the last arrival that needs a new connection */
    uint64_t last_subscription; /* of any kind; a script may publish on any channel */
    OrderBucket buckets[ORDER_BUCKETS];
} Order;
