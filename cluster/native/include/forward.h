/* The functions on upstreams (upstream.h), without I/O. */

#pragma once

#include "front.h"

/* -- upstream.c -- */
/* Create the client's upstream of this kind, which must not exist yet. */
Upstream *upstream_open(Client *client, UpstreamKind kind, uint64_t leader);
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
/* Return whether the client's commands can be sent to the leader now. */
bool may_forward(const Front *front, const Client *client);
/* Return whether the request is a write that must wait for a command in flight that has no number. */
bool forward_must_wait(const Front *front, const Client *client, const Request *request);
HandoffReason forward_dispatch(Front *front, Client *client, const Request *request);
void forward_on_replies(Front *front, Upstream *upstream);
bool forward_may_repeat(const Upstream *upstream); /* whether `forward_on_lost` would put them back */
/* Discard incomplete replies after the connection was lost, so that Python can supply whole ones. */
void forward_suspend(Upstream *upstream);
/* Put the commands in flight back into the client's input if all of them are safe to repeat, or else fail them. */
void forward_on_lost(Front *front, Upstream *upstream, const LostReplies *lost);
/* Return whether the client's forwarded commands have waited so long that the end of its input abandons them. */
bool forward_has_waited(const Client *client);
/* End the upstream of a client that has disconnected while it was blocked or waiting, so that the leader pops no element
   for it. */
void forward_on_hangup(Front *front, Client *client);

/* -- pubsub.c -- */
/* Pass on what has arrived on the client's subscription upstream, if it has one. Returns false if messages wait for the
   replies to the client's commands in flight; no further command may be accepted then. */
bool pubsub_deliver(Front *front, Client *client);
