/* The functions on upstreams (upstream.h), without I/O. */

#pragma once

#include "front.h"

/* Return whether the request is MULTI or a command after it, which a forwarder answers without a primary. */
static inline bool is_queued_only(const Client *client, const Request *request) {
    return request->spec->kind == (client->transaction.is_open ? KIND_DATA : KIND_MULTI);
}

/* -- upstream.c -- */
uint32_t upstream_places(const Client *client);              /* all of the client's upstreams are at lower places */
Upstream *upstream_at(const Client *client, uint32_t place); /* returns NULL if there is none */
/* Create the client's upstream at this place, which must be free. */
Upstream *upstream_open(Client *client, uint32_t place, uint64_t leader);
/* Retry or fail the commands in flight, and free the upstream. The caller must have closed its wire. */
void upstream_close(Front *front, Upstream *upstream, const LostReplies *lost);
Upstream *upstream_find(const Front *front, uint64_t id); /* returns NULL if the upstream is closed */
Upstream *upstream_next(const Front *front, Buffer *ids); /* pops ids until one is open; NULL if none is */
void upstream_send(Front *front, Upstream *upstream, const char *data, size_t size);
void upstream_flush_later(Front *front, Upstream *upstream); /* queues the upstream in `to_flush`, once */
void upstream_note(Front *front, Upstream *upstream);        /* queues the upstream in `noted`, once */
void upstream_on_data(Front *front, Upstream *upstream);     /* processes the bytes appended to `lane.received` */
void upstream_end(Front *front, Upstream *upstream);         /* records that the connection is lost or unusable */
void upstream_pass_to_python(Front *front, Upstream *upstream, size_t size); /* the first `size` received bytes */

/* -- forward.c -- */
/* Allow forwarding until the time `until_us` (cluster/forwarder/pause_detector.py). */
void forward_until(Front *front, int64_t until_us);
bool forward_is_paused(const Front *front);      /* whether that time has passed */
bool forward_is_in_flight(const Client *client); /* whether C has commands of the client in flight at a primary */
/* Return whether the client's forwarded commands have waited so long that the end of its input abandons them. */
bool forward_has_waited(const Client *client);
/* Return whether the commands in the upstream's `lane.out` may be sent now. After a pause they are delayed. If they have
   waited and their client has gone, the upstream ends as if its connection were lost. */
bool forward_admit_output(Front *front, Upstream *upstream);
/* Return whether the client's commands can be sent to the leader now. */
bool may_forward(const Front *front, const Client *client);
/* Return whether the request is a write that must wait for a command in flight that has no number. */
bool forward_must_wait(const Front *front, const Client *client, const Request *request);
bool forward_has_unnumbered(const Upstream *upstream); /* whether the newest command in flight has no number */
/* Send `commands` on the upstream, with a number if they need one. Keeps a copy, and queues the record `reply`. */
void forward_send(Front *front, Upstream *upstream, Reply *reply, Slice commands);
/* Put the client's transaction into `front->translated`, with MULTI and EXEC, and return its record. */
Reply forward_encode_transaction(Front *front, Client *client);
/* Describe a blocking command in `reply`, and record that the client is blocked. The caller must then send the command.
   Returns why C cannot send it instead, and otherwise REASON_NONE. */
HandoffReason forward_begin_blocking(Client *client, const Request *request, Reply *reply);
HandoffReason forward_dispatch(Front *front, Client *client, const Request *request);
void forward_on_replies(Front *front, Upstream *upstream);
bool forward_may_repeat(const Upstream *upstream); /* whether `forward_on_lost` would put them back */
/* Discard incomplete replies after the connection was lost, so that Python can supply whole ones. */
void forward_suspend(Upstream *upstream);
/* Put the commands in flight back into the client's input if all of them are safe to repeat, or else fail them. */
void forward_on_lost(Front *front, Upstream *upstream, const LostReplies *lost);
/* End the upstream of a client that has disconnected while it was blocked or waiting, so that the leader pops no element
   for it. */
void forward_on_hangup(Front *front, Client *client);

/* -- message_reads.c -- */
/* Reserve memory before a read from the upstream's socket, if it needs that. Returns whether it must wait instead. */
bool message_reads_maybe_wait(Front *front, Upstream *upstream);
size_t message_reads_size(const Front *front, const Upstream *upstream, size_t usual_size); /* of the next read */
Upstream *message_reads_admit_next(Front *front); /* returns a waiting upstream that has got its reservation, or NULL */
bool message_reads_can_continue(const Front *front);         /* whether there is room for a waiting upstream */
void message_reads_release(Front *front, Upstream *upstream); /* ends its reservation, if it has one */

/* -- partial_messages.c -- */
/* Move the start of a large incomplete string out of the input of a forwarder's subscription upstream, which must have
   just been scanned. */
void partial_message_begin(Front *front, Upstream *upstream);
/* Move the new bytes of that string out too, or restore the string if it is complete. Call this before each scan. */
void partial_message_continue(Upstream *upstream);
void partial_message_release(Upstream *upstream);        /* discards the bytes that were moved, if any */
size_t partial_message_memory(const Upstream *upstream); /* the upstream's share */

/* -- opening_send.c -- */
/* Open an upstream to the primary of `slot`, if the client has neither that nor a session. Returns whether it did. */
bool opening_maybe_send(Front *front, Client *client, int slot);
/* Remove the reply to AZIMUTH.OPEN from the received bytes. Returns false if it is incomplete, or is a refusal. */
bool opening_take_reply(Front *front, Upstream *upstream);
bool opening_is_outdated(const Front *front, const Client *client); /* whether an upstream leads to a former primary */

/* -- sharding.c -- */
/* Return whether the request is an MGET that a router splits, or a part of one for this primary. */
bool may_have_several_slots(const Front *front, const Client *client, const Request *request);
/* Return why the request cannot be sent to its shard now, or REASON_NONE. */
HandoffReason sharding_check(const Front *front, const Client *client, const Request *request);
/* Return whether the request must wait for the client's commands in flight, of which there must be some. */
bool sharding_must_wait(const Front *front, const Client *client, const Request *request);
HandoffReason sharding_dispatch(Front *front, Client *client, const Request *request);
/* Keep the reply to the oldest part in flight on the upstream until `sharding_deliver`. An empty reply is lost. */
void sharding_add_reply(Front *front, Upstream *upstream, Slice reply);
void sharding_deliver(Front *front, Client *client);           /* delivers the replies that are next in order */
void sharding_on_lost(Front *front, Upstream *upstream);       /* gives up the parts in flight on the upstream */
Upstream **sharding_add_link(Client *client, uint32_t shard);  /* returns where the upstream to `shard` is stored */
void sharding_forget_commands(Front *front, Client *client);   /* ends the commands in flight without a reply */
void sharding_drop_commands(Front *front, Client *client);     /* ends the commands in flight of a closing client */
void sharding_free_client(Client *client);
bool may_be_refusal(Slice reply); /* whether a part's reply is lost, or may show that the part was not executed */

/* -- zone_reads.c -- */
/* Return whether a replica may run the request, which has been described, in some state of the cluster. */
bool is_read_for_replicas(const Client *client, const Request *request);
bool zone_is_in_run(const Client *client);
/* Decide where a request goes that C could send to the primary. A client that must wait is woken later. */
ReadPlan zone_plan(Front *front, Client *client, Request *request);
/* Send a part to the replica of the shard `index` if that gets it, and return its link's index, or else NO_SHARD. */
uint16_t zone_maybe_send(Front *front, uint16_t index, Reply *reply, Slice command);
void zone_on_sent(Front *front, Client *client, const Request *request); /* for any request that is now in flight */
/* Return whether the client may get the reply to a part of its run. Otherwise the run has failed. */
bool zone_accepts_reply(Front *front, const Upstream *upstream, Slice reply);
void zone_on_run_returned(Client *client);                               /* after its reads are in the input again */
void zone_on_data(Front *front, const Upstream *upstream);               /* before any of them are passed on */
/* Record that data have arrived without the position of any shard but `known`, which may be NULL. */
void zone_forget_positions(ZoneReads *zone, const ZoneShard *known);
void zone_maybe_request(Front *front, Multiplexer *multiplexer); /* sends CONFIRM if one is wanted from that node */
void zone_take_confirmation(Front *front, Multiplexer *multiplexer);
void zone_on_connected(Front *front, Upstream *upstream, int protocol); /* Python has logged in at the replica */
void zone_on_lost(const Upstream *upstream); /* for any upstream of the kind UPSTREAM_SHARD */
bool zone_on_tick(Front *front); /* enforces the timeouts, and returns whether the data thread has work */
void zone_count(Front *front, uint64_t node, uint64_t reads, size_t bytes);

/* -- replica_reads.c -- */
void replica_reads_on_request(Front *front, const Multiplexer *multiplexer); /* as soon as CONFIRM has arrived */
void replica_reads_confirm(Front *front, Multiplexer *multiplexer);          /* after the log's turn */
void replica_reads_on_role(Front *front, Slice reply);
void replica_reads_on_slots(Front *front); /* after the served slots have changed */
void replica_reads_wake(Front *front);     /* lets the waiting reads try again */
void replica_reads_reset(Front *front);    /* forgets the state of the engine */
bool is_replica_read(const Front *front, const Client *client, const Request *request); /* one that C can take */
bool replica_read_take(Front *front, Client *client, Request *request); /* returns false if it must wait */
/* Return the client's part of the transaction's reply `text`, or append a refusal to `out` and return nothing. */
Slice replica_read_reply(Front *front, const Reply *reply, Slice text, Buffer *out);

/* -- pubsub.c -- */
/* Append `data` to the client's output. Subscribers that have no other output share one copy of large messages. */
void pubsub_append(Front *front, Client *client, Slice data);
void pubsub_send(Front *front, Client *client, Slice messages); /* like `client_send`, but with `pubsub_append` */
/* Pass on what has arrived on the client's subscription upstream, if it has one. Returns false if messages wait for the
   replies to the client's commands in flight; no further command may be accepted then. */
bool pubsub_deliver(Front *front, Client *client);
bool pubsub_is_message(Slice reply);              /* whether it starts with a published message, in RESP2 or RESP3 */
bool pubsub_may_send(const Client *client);       /* whether C, and not Python, sends messages to the client now */
bool pubsub_awaits_replies(const Client *client); /* whether messages must wait for the client's commands in flight */
void pubsub_set_position(Upstream *upstream, Slice position);

/* -- message_batches.c -- */
#define BATCH_NAME "azimuth.batch"
/* Begin DELIVERY_COMMITTED. Returns false if the upstream has ended, or Python has taken bytes and not handled them. */
bool batches_hand_off(Front *front, Upstream *upstream, const BatchHandoff *handoff);
void batches_return(Front *front, Upstream *upstream); /* begins DELIVERY_PYTHON, with the bytes that C still holds */
void batches_refresh(Front *front, Upstream *upstream, uint64_t offset); /* starts a batch if the last is before `offset` */
bool batches_deliver(Front *front, Upstream *upstream); /* does what `pubsub_deliver` does, for DELIVERY_COMMITTED */
/* Let the batches be sent that `committed` covers. If it is NULL, because Python has the log, return them to Python. */
void batches_release(Front *front, const CommittedEntry *committed);
