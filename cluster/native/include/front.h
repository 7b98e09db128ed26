/* The native path for client commands, without I/O. Its inputs are bytes from clients, the engine's replies and its
   effects; its outputs are bytes for clients and the engine. The data thread (thread.c) and Python (binding.py)
   drive the same object.

   A command passes through these files, whose functions are declared below:

   1. dispatch.c parses it and looks it up, and route.c checks that this node may run it now. order.c lets
      it wait if it would overtake an earlier command of another client.
   2. transaction.c or blocking.c takes it, if it is of their kind. translation.c rewrites it where Python would.
   3. lane.c chooses a connection to the engine, and batch.c sends the command in a batch.
   4. replies.c matches the engine's reply to it, and effects.c records which keys have changed.
   5. gate.c releases the reply once nothing that it shows can be lost, and delivery.c gives it to the client.

   On a follower of a plain cluster, forward.c replaces steps 3 to 5. pubsub.c delivers messages (forward.h).
   At a router in front of a sharded cluster, sharding.c chooses the connection for forward.c.
   zone_reads.c sends a router's reads to replicas instead, where replica_reads.c runs them.
   reply_cache.c answers commands such as PING and AUTH without the engine. completions.c and ledger.c record the replies
   to forwarded commands, so that they can be settled after a failover. admission.c opens and closes clients that need no
   Python session, and opening_send.c and opening_answer.c open a router's streams for them.

   The Python path is the specification: cluster/front/session/, cluster/front/engine/lane.py and
   cluster/shard/gate.py explain the rules. */

#pragma once

#include "admission.h"
#include "lane.h"
#include "opening.h"
#include "order.h"
#include "reply_cache.h"
#include "scripts.h"
#include "uncommitted.h"
#include "upstream.h"

enum {
    SLOT_BITMAP_BYTES = 16384 / 8,
    NO_SLOT = -1,
    SEVERAL_SLOTS = -2, /* of an MGET that a router splits, or of its part for one shard */
    SLOW_BYTES_MAX = 64 << 10,
};

/* The node's state that C must follow. Python sets it; see `Policy` in native_core.py. */
typedef struct {
    bool holds_commands, holds_scripts, holds_publishers, may_be_busy, has_memory_limit, checks_slots, has_other_shards;
    bool holds_writes, holds_listings, has_clients, is_unavailable, reads_ahead, groups_by_shard;
    int64_t slow_us, held_from_us;
    size_t command_bytes_max;
} Policy;

/* The state of the clients' memory budget. Python sets it; see `MemoryLimits` in native_core.py. */
typedef struct {
    int64_t admitted_bytes, readable_bytes;
    size_t window_bytes;
    uint32_t extra_reads;
    size_t spare_bytes, effect_bytes_max;
} MemoryLimits;

/* The part of `MemoryLimits` that C has used since. */
typedef struct {
    size_t unreported_bytes; /* the growth of the clients in `grown` */
    size_t expected_bytes;   /* the sum over all clients, like the next */
    uint32_t extra_reads;
} MemoryUse;

/* Keys of other shards that were written while a script was in flight (cluster/shard/cross_shard_writes.py). */
typedef struct {
    uint64_t first, last; /* the end offsets of the first and the last such effect; 0 if there was none */
    bool is_ambiguous;    /* several scripts were in flight */
    Buffer keys;          /* as RESP bulk strings, until Python takes them */
} StrayKeys;

/* FLUSHALL and FLUSHDB in the effects, and the scripts that may have called them (cluster/node/flush_log.py). */
typedef struct {
    uint64_t first, last; /* the end offsets of the first and the last of those that were uncommitted together */
    Buffer callers;       /* for each script: its begin and end offsets, its lane's greeting size, and that greeting */
} Flushes;

typedef struct {
    CommandTable table;
    ScriptTable scripts;
    ReplyCache cache;
    Admission admission;
    Policy policy;
    MemoryLimits memory_limits;
    MemoryUse memory_use;
    Route route;
    uint8_t served[SLOT_BITMAP_BYTES], owned[SLOT_BITMAP_BYTES]; /* a slot that is being migrated is only owned */
    size_t command_bytes_max; /* a larger command or transaction goes to Python */
    bool broken; /* a shared lane has failed: Python must close all lanes */
    /* Clients and lanes are indexed by the low 32 bits of their id. The high bits differ each time an index is used. */
    Client **clients;
    uint32_t clients_capacity, clients_count, clients_opened;
    Buffer free_client_places; /* the free indexes of `clients` */
    Buffer departed;           /* closed clients to which a reply may still point, as `Client *` items */
    Buffer lanes;       /* `Lane *` items; NULL at a free index */
    Buffer free_places; /* the free indexes of `lanes` */
    Buffer shared;      /* the shared lanes, as `Lane *` items */
    uint32_t lanes_opened;
    uint32_t dedicated_count, connecting_count, working_count; /* of lanes that have a connection */
    /* FIFO queues of ids. An id may belong to a client or lane that was closed meanwhile. */
    Buffer with_events;    /* clients */
    Buffer grown;          /* clients that hold more memory than Python knows */
    Buffer settings_lost;  /* clients whose lane with settings was closed */
    Buffer wanted, failed; /* lanes that need a connection; dedicated lanes that Python must close */
    Buffer to_flush, at_gate;
    Buffer held;            /* lanes whose numbered commands wait for the ledger's next cut */
    uint64_t released_cuts; /* the ledger's `cuts` when `held` was last emptied */
    Order order;
    Ledger ledger;
    Lane *closed; /* a linked list */
    /* Totals over all lanes */
    uint64_t submitted, pending, scripts_pending; /* `Reply` records ever queued, and those still queued */
    uint64_t writes_submitted, writes_executed;   /* the log's next entry waits briefly for the difference */
    size_t gathered_bytes, received_bytes;
    size_t parked_bytes; /* the part of `received_bytes` in lanes that the gate holds back */
    size_t large_request_bytes; /* the sum of `large.bytes` over all clients */
    int64_t silent_since_us; /* since when a shared lane has waited for the engine; 0 if none waits */
    Upstreams upstreams;
    Openings openings;
    Shards shards;
    ZoneReads zone;
    ReplicaReads replica_reads;
    uint64_t published_until; /* the end of the last PUBLISH in the effects that other shards must get */
    bool has_long_name;       /* set by effects.c, and reset by Python (cluster/shard/long_name_expiry.py) */
    /* The gate */
    Uncommitted uncommitted;
    StrayKeys strays;
    Flushes flushes;
    uint64_t boundary; /* the highest offset that ROLE reported */
    bool role_refused; /* ROLE failed, and Python must retry it shortly */
    int64_t lease_until_us;
    int64_t release_us; /* the time that the gate last compared with the lease */
    uint64_t stamps; /* the number of replies to ROLE */
    uint64_t proven; /* the value of `stamps` before a ReadIndex round that a quorum has confirmed */
    /* For SLOWLOG: the commands of batches that took `slow_us` or longer, as RESP arrays with the fields of
       `SlowCommand` (cluster/front/engine/native_core.py). */
    Buffer slow;
    uint64_t commands, waited, waited_us; /* totals since start */
    /* Scratch space for one command, transaction or effect */
    Slice args[ARGS_MAX];
    Buffer many_args; /* replaces `args` for a command with more arguments */
    Batch translated;
} Front;

/* A parsed command. It points into the client's input and the front's scratch space. */
typedef struct {
    Slice bytes;
    const Slice *args;
    const CommandSpec *spec;
    const Script *script; /* for RULE_SCRIPT */
    int count;            /* of `args` */
    int slot;             /* NO_SLOT if there are no keys, or slots are not checked */
    bool writes, blocks;
    Fallback fallback; /* set by `zone_plan` */
    Lane *lane; /* on which it is sent to the engine; NULL if it is only queued, or forwarded */
} Request;

static inline bool is_forwarder(const Front *front) { return front->route == ROUTE_LEADER || front->route == ROUTE_SHARDS; }
static inline bool is_router(const Front *front) { return front->openings.proxy != NULL; }
static inline bool has_slot(const uint8_t *bitmap, int slot) { return bitmap[slot / 8] >> (slot % 8) & 1; }

/* -- client_table.c -- */
Client *client_allocate(Front *front);             /* returns a client without a socket */
void client_release(Front *front, Client *client); /* after `client_close`; frees it once no reply points to it */
void front_free_clients(Front *front);             /* after all clients are released, and all lanes are closed */

/* -- admission.c -- */
Client *admission_open(Front *front, Slice address);    /* returns NULL if Python must decide on this host:port */
void admission_hand_over(Front *front, Client *client); /* records that Python gives the client a session */
bool client_needs_session(const Client *client);        /* whether it has state on which Python may have to act */
bool admission_may_close(const Client *client, bool has_unsent); /* whether it has left, and needs no Python */
void admission_close(Front *front, Client *client);                 /* also releases the client */
void admission_find(const Front *front, SessionlessFilter filter, Buffer *ids); /* appends the clients' ids */
/* Return the id of a bound stream that has this client id, or this key unless that is NULL. Returns 0 if none has. */
uint64_t admission_find_bound(const Front *front, uint64_t client_id, const char *key);
uint32_t admission_count_from(const Front *front, Slice host);
SessionlessTotals admission_totals(const Front *front); /* with the bytes of the open clients too */

/* -- client.c -- */
Client *client_find(const Front *front, uint64_t id); /* returns NULL if the client is closed */
Client *client_next(const Front *front, Buffer *ids); /* pops ids until one is an open client; NULL if none is */
Client *front_next_event(Front *front);               /* pops a client from `with_events`; NULL if there is none */
void client_has_events(Front *front, Client *client); /* queues the client in `with_events`, once */
/* Hand the client off to Python as soon as its pending replies are released. */
void client_hand_off(Front *front, Client *client, HandoffReason reason);
void client_send(Front *front, Client *client, const char *data, size_t size);
/* Queue the reply to the client's oldest command in flight. */
void client_answer(Front *front, Client *client, const char *data, size_t size);
/* Close the client's dedicated lane and free its buffers. The struct must stay while `inflight` > 0. */
void client_close(Front *front, Client *client);

/* -- borrow.c -- */
/* Return the size of the next run among the first `size_max` announced bytes. It is 0 only if there are none. */
size_t client_run_size(Front *front, const Client *client, size_t size_max, bool is_inside_command);
/* Return whether C would hand the client off for its next command in any state. */
bool client_next_needs_python(Front *front, const Client *client);
void client_discard_announced(Client *client); /* removes the input that Python has not borrowed and never will */

/* -- client_memory.c -- */
size_t client_memory(const Client *client);              /* returns the bytes that C holds for the client */
void client_report_growth(Front *front, Client *client); /* queues the client in `grown` if it has grown enough */
/* Count `size` bytes of a large reply as its client's memory. Returns false if nobody will read the reply. */
bool reply_charge(Front *front, Reply *reply, size_t size);
void lane_discard(Lane *lane, size_t size); /* removes `size` received bytes at the position `scanned` */
/* Return whether Python must admit large commands and reads with large replies, because little memory is left. */
bool memory_is_short(const Front *front);
bool memory_is_nearly_full(const Front *front); /* then a forwarder reads no input ahead */
bool memory_is_full(const Front *front); /* whether no replies and messages may be read now */
bool client_may_send_command(const Front *front, const Client *client); /* judged by the size of those in flight */
bool client_may_send_read(const Front *front, const Client *client);
size_t client_expected_reply_bytes(const Client *client); /* the size to assume for the reply to its next read */
void client_count_command(Front *front, Client *client, const Request *request); /* after it has been sent */
void client_count_answer(Front *front, Client *client); /* before `inflight` is decremented */
void client_adapt_window(const Front *front, Client *client, size_t reply_size);
void lane_release_unwanted(const Lane *lane, const Reply *reply); /* frees an answered reply that nobody reads */
void lane_make_room(const Front *front, Lane *lane, size_t size); /* call before `size` bytes are received */
void lane_take_delivered(const Front *front, Lane *lane, size_t size); /* removes a reply from `received` */
void client_compact_input(const Front *front, Client *client); /* frees what was taken, if memory is short */
void client_shrink_buffers(Client *client); /* frees the unused capacity of the client's buffers */
void client_limit_capacity(const Front *front, Client *client); /* the same, if it is too much to wait for a sweep */
void front_shrink_buffers(Front *front); /* frees the unused capacity of all clients' buffers */

/* -- dispatch.c -- */
void front_take_commands(Front *front, Client *client); /* accepts the commands in the client's `input` */
/* Fill in a request whose `bytes`, `args` and `count` are set. Returns why it needs Python, or REASON_NONE. */
HandoffReason classify_request(Front *front, const Client *client, Request *request);
/* Do the part of `classify_request` that does not depend on where the request would run. */
HandoffReason describe_request(Front *front, const Client *client, Request *request);

/* -- large_requests.c -- */
/* Parse the command at the start of `request->bytes` as `command_length` does, and set `args` and `count`. */
long request_parse(Front *front, Request *request);
/* Do so for a command in the client's input. A large one is not scanned again while it is incomplete. */
long request_parse_input(Front *front, Client *client, Request *request);
size_t request_bytes_max(const Front *front); /* returns C's limit for a command or a transaction */
bool request_is_oversized(const Front *front, const Request *request); /* then its `args` may be incomplete */
/* Return whether Python must check the request for a long name of a field that expires. */
bool large_request_needs_check(const Request *request);
void append_shortened(Buffer *out, Slice commands); /* appends as much of the first command as SLOWLOG shows */
void large_request_count(Front *front, Client *client); /* updates the memory that is expected for the request */
/* Count a transaction with `queued` bytes of commands as a write in flight. */
void large_request_count_sent(Front *front, Client *client, size_t queued);
bool large_request_sweep(Client *client); /* returns whether the client has one that has grown since the last call */
void front_free_large_scratch(Front *front);

/* -- accesses.c -- */
Accesses *accesses_begin(Front *front); /* empties and returns the scratch space for accesses */
/* Add the accesses of the whole `commands`. Without `is_logged_in`, none covers all keys. */
void accesses_add(Front *front, Accesses *accesses, Slice commands, bool is_logged_in);
uint64_t accesses_shard_bit(uint16_t shard);
/* Return whether the command `name` subscribes, watches or blocks, so that its result depends on later commands. */
bool observes_later_commands(const Front *front, Slice name);

/* -- order.c -- */
/* Make the client wait if the request could overtake another client's command. Returns whether it does. */
bool order_maybe_wait(Front *front, Client *client, const Request *request);
bool order_is_waiting(const Client *client);
/* Release the client's commands that C has sent, and mark those that it has left in the input. */
void order_end_dispatch(Front *front, Client *client);
size_t order_admitted_size(const Client *client); /* returns how much of its input Python may borrow */
void order_announce(Front *front, Client *client); /* sets `announced` to that size */
/* Release the announced commands, except those in their last `unsent_bytes`. */
void order_release(Front *front, Client *client, size_t unsent_bytes, Release release);
/* End one wait of a client in Python that can write directly behind its blocker. Returns that client, or NULL. */
Client *order_admit_follower(Front *front);
/* Let the commands that the client has sent so far neither wait nor delay others. */
void order_exempt(Front *front, Client *client, Release release);
void order_on_outage(Front *front); /* lets the next `order_advance` end all waits */
/* Finish arrivals, and accept the commands that have waited for them. Returns whether another turn is needed. */
bool order_advance(Front *front);
int64_t order_due_us(const Front *front); /* when `order_advance` must be called without an event; 0 for never */
void order_free(Order *order);

/* -- route.c -- */
bool serves_keys(const Front *front, const Request *request); /* whether this node serves all their slots */
/* Return why this node cannot run the request in C now, or REASON_NONE. */
HandoffReason route_request(const Front *front, const Client *client, const Request *request);

/* -- reply_cache.c -- */
/* Answer a command that only Python implements, if its reply is cached. Returns whether it did, and then sets the
   request's `spec`. */
bool maybe_answer_from_cache(Front *front, Client *client, Request *request);
void client_apply_change(Client *client, const RecordChange *change);
void send_cached_replies(Front *front, Client *client); /* sends those that no longer wait for an earlier reply */

/* -- opening_answer.c -- */
bool opening_maybe_answer(Front *front, Client *client, Request *request); /* as above, for AZIMUTH.OPEN */

/* -- translation.c -- */
HandoffReason check_translation(Front *front, Request *request); /* also looks up the request's script */
void translate(const Front *front, const Request *request, Batch *batch); /* appends what the engine gets */
bool is_replaced_with_lua(const Request *request);
bool may_be_reserved(Slice channel); /* for the marks that nodes write to the log */

/* -- transaction.c -- */
/* Handle MULTI, EXEC, WATCH, UNWATCH, or any command inside a transaction. */
HandoffReason transaction_dispatch(Front *front, Client *client, const Request *request);
void send_acknowledgements(Front *front, Client *client, Acknowledgements *owed);
void transaction_clear(Client *client); /* forgets the open transaction and the watched keys */

/* -- blocking.c -- */
Lane *blocking_lane(Front *front, Client *client, const Request *request); /* NULL if the client has gone */
HandoffReason blocking_dispatch(Front *front, Client *client, const Request *request);
/* Handle the engine's reply to a blocking command. The reply is dropped if the command must run again. */
void blocking_on_reply(Front *front, Lane *lane, Reply *reply, int64_t now_us);
/* Close the lane of a blocked client that has disconnected, so that the engine pops no element for it. */
void blocking_on_hangup(Front *front, Client *client);
bool is_blocked(const Client *client); /* whether the engine has the client's blocking command and has not answered */

/* -- lane.c -- */
Lane *lane_find(const Front *front, uint64_t id); /* returns NULL if the lane is closed */
Lane *lane_next(const Front *front, Buffer *ids); /* pops ids until one is an open lane; NULL if none is */
void lane_enqueue(Buffer *ids, const Lane *lane, bool *is_queued); /* unless `*is_queued` is set */
/* These four create the lane if necessary. */
Lane *shared_lane(Front *front, Slice greeting);
Lane *shared_lane_of_kind(Front *front, Slice greeting, bool is_bulk);
Lane *dedicated_lane(Front *front, Client *client);
Lane *usual_lane(Front *front, Client *client); /* the lane of the client's commands in flight, or its shared lane */
/* Create the dedicated lane for a connection on which Python has sent the client's greeting and settings. */
Lane *lane_with_settings(Front *front, Client *client);
bool front_wants_lane(const Front *front);      /* whether Python may take a lane from `wanted` now */
void lane_connected(Front *front, Lane *lane);
void lane_greeted(Front *front, Lane *lane);
void lane_fail(Front *front, Lane *lane); /* reports a lost connection or an unexpected reply to Python */
/* Close the lane and fail its commands. If `lost` is NULL, their clients get no replies. */
void lane_close(Front *front, Lane *lane, const LostReplies *lost);
/* Take a dedicated lane from its disconnecting client, and fail its commands as `lane_close` does. The lane stays open
   while it has a script in flight, so that the script's effects are still checked for keys of other shards. */
void lane_abandon(Front *front, Lane *lane, const LostReplies *lost);
Lane *front_next_closed(Front *front); /* pops a closed lane; NULL if there is none */
void lane_free(Lane *lane);
void front_close_lanes(Front *front, const LostReplies *lost);
/* Count a sweep for each lane without commands or WATCH, and close those that were unused for `sweeps_max`. */
void front_close_idle_lanes(Front *front, int sweeps_max);
bool lane_is_idle(const Lane *lane); /* whether the engine has answered everything that was queued */
/* Return whether the first `submitted` commands are finished, except those blocked on a slot that is served. */
bool front_has_settled(const Front *front, uint64_t submitted);
void lane_count_bytes(Front *front, Lane *lane); /* updates the front's totals of buffered bytes */

/* -- bulk_reads.c -- */
void bulk_reads_count(Client *client, const Request *request); /* call before the request is dispatched */
/* Return whether the request must wait until the client's commands in flight are answered, to change lanes. */
bool bulk_reads_must_wait(const Client *client, const Request *request);

/* -- batch.c -- */
/* Queue a client's command or transaction. `commands` and `digests` are copied into the lane's next batch. */
void lane_submit(Front *front, Lane *lane, Reply *reply, Slice commands, Slice digests);
/* Return the next lane that has bytes in `out` to write, or NULL if there is none. */
Lane *front_flush(Front *front, int64_t now_us);
void lane_set_working(Front *front, Lane *lane, bool is_working);
void lane_gather_role(Front *front, Lane *lane); /* queues ROLE, also on a lane without a gate */
void lane_ask_role(Front *front, Lane *lane); /* queues ROLE if the lane is idle */
void front_ask_role(Front *front);   /* fetches the engine's offset, unless the node's lane is doing so */
void front_retry_role(Front *front); /* repeats ROLE on the lanes on which it was refused */
/* Fail the unsent commands on `lane` with `error`, except those of clients that wait for earlier replies. */
void lane_refuse_gathered(Front *front, Lane *lane, Slice error);
/* Do so on each shared lane that waits for the engine, because a script keeps the engine busy. */
void front_refuse_gathered(Front *front, Slice error);
/* Fail the single-key reads in the unanswered batches that were sent until `sent_until_us`, except those of clients that
   wait for earlier replies. The engine cannot refuse a command that shares the connection of a running script. */
void front_refuse_sent_reads(Front *front, Slice error, int64_t sent_until_us);

/* -- replies.c -- */
void lane_on_replies(Front *front, Lane *lane, int64_t now_us); /* processes the bytes appended to `received` */
void reply_executed(Front *front, Reply *reply); /* records that the log need not wait for this command any longer */

/* -- completions.c -- */
/* Return whether the lane's next batch may be sent now, and if so count its numbered commands as started. */
bool lane_may_start_numbered(Front *front, Lane *lane);
void front_release_held_lanes(Front *front); /* lets them try again if there was a cut */
void reply_wake(Front *front, Reply *reply); /* records that a blocking command no longer waits */
/* These three end a numbered command, and do nothing for others. It had no effect, its outcome is unknown, or it has
   its reply and its offset. */
void reply_finish_unrecorded(Front *front, Reply *reply);
void reply_finish_in_doubt(Front *front, Reply *reply);
void reply_finish_recorded(Front *front, const Lane *lane, Reply *reply);
bool front_has_unfinished(const Front *front, const char *key); /* whether a command with that key may still run */
void front_record_waiting(Front *front);                        /* adds a marker for each blocked command */

/* -- pushes.c -- */
/* Move the complete push messages among the `available` bytes at `lane->scanned` to `pushes`. Returns their size. */
size_t lane_hold_pushes(Front *front, Lane *lane, size_t available);
bool lane_has_pushes_before(const Lane *lane, uint64_t reply_number);
/* Remove the messages that precede that reply, and append them to `out` unless it is NULL. */
void lane_take_pushes(Lane *lane, uint64_t reply_number, Buffer *out);
void lane_release_pushes(Front *front, Lane *lane); /* sends the client those that precede the oldest reply */

/* -- effects.c -- */
void front_effects(Front *front, const char *data, size_t size); /* takes the next bytes of the effect stream */

/* -- gate.c -- */
/* Release the replies that the gate allows. `now_us` must have been read after those replies arrived. Returns
   true if it has left some for the next turn, because copying them all would delay other clients. */
bool front_release(Front *front, int64_t now_us);

/* -- delivery.c -- */
/* Convert the engine's reply to the form that the client expects: append its new beginning, if any, to `out`, and
   return the rest. */
Slice reply_translate(Front *front, const Lane *lane, const Reply *reply, Buffer *out);
/* Give the lane's oldest reply to its client. Returns true if that has removed the reply from `received`. */
bool reply_deliver(Front *front, Lane *lane, Reply *reply);
void reply_deliver_copy(Front *front, const Lane *lane, Reply *reply); /* for any reply; leaves `received` unchanged */
void reply_refuse(Front *front, Reply *reply, Slice error); /* answers a command that was not executed */
void reply_drop(Front *front, Reply *reply);                /* ends a command without sending anything */
/* Fail the lane's commands in flight: those of the client `only`, or all if that is NULL. */
void lane_lose_replies(Front *front, Lane *lane, const Client *only, const LostReplies *lost);
void client_lose_replies(Front *front, Client *client, const LostReplies *lost);
void reply_forget(Front *front, Reply *reply); /* updates the totals for a record that leaves its lane's queue */
