/* The data thread's I/O for upstreams (upstream.h) and multiplexed connections (multiplex.h).

   A forwarder's upstreams are streams of its connection to a primary. There, each such stream is the wire of a
   client. A subscription upstream to the local engine has its own socket. An upstream without a wire leaves its I/O to
   Python, as for a leader that accepts no multiplexed connection. */

#pragma once

#include "forward.h"

enum { MULTIPLEXED_MAX = 256 };

typedef struct {
    bool is_open;
    bool is_lost; /* its streams have ended, and Python must close the wire */
    uint32_t interest; /* the events registered with epoll */
    Wire wire;
    Multiplexer multiplexer;
    char address[ADDRESS_BYTES_MAX]; /* of a router whose streams C may admit (admission.h); otherwise empty */
} MultiplexedConnection;

struct Proxy {
    int epoll; /* the data thread's, for clients */
    MultiplexedConnection connections[MULTIPLEXED_MAX];
    int count;    /* all open connections are at lower indexes */
    Buffer ready; /* the owners of streams with news: ids of clients, and tagged ids of upstreams */
    Buffer paused; /* the ids of upstreams whose sockets are not read, because the memory budget is full */
};

/* Register a connection whose wire is set, or give an upstream its socket or stream. Return false on failure. */
bool proxy_watch_connection(Proxy *proxy, int index);
bool proxy_attach_socket(Proxy *proxy, Front *front, Upstream *upstream, int socket);
bool proxy_attach_stream(Proxy *proxy, Front *front, Upstream *upstream, int index);
/* Create the client's upstream at `place`, with a stream of the multiplexed connection to the target.
   Returns NULL if there is no such connection, or it is full. */
Upstream *proxy_open_upstream(Proxy *proxy, Client *client, uint32_t place, const OpeningTarget *target);
void proxy_detach(Proxy *proxy, Upstream *upstream); /* closes the upstream's socket or stream */
void proxy_end_connection(Proxy *proxy, int index);  /* ends its streams; the wire stays open */

/* Handle an epoll event of an upstream or a multiplexed connection. Ignores the ids of clients. */
void proxy_on_event(Proxy *proxy, Front *front, uint64_t id, uint32_t events);
/* Return the next client whose stream has news, with the matching epoll events, or NULL. Also serves upstreams. */
Client *proxy_next_client(Proxy *proxy, Front *front, uint32_t *events);
void proxy_watch_stream(Stream *stream, uint32_t events); /* does for a client's stream what epoll does for a socket */
void proxy_flush_upstreams(Proxy *proxy, Front *front);
void proxy_flush_connections(Proxy *proxy, Front *front);
bool proxy_has_work(const Proxy *proxy, const Front *front); /* whether the data thread must run another turn */
int proxy_connection_of(const Proxy *proxy, const Stream *stream); /* returns the index, or -1 if the stream has ended */
/* Return the first connection from `index` on that is lost or has new streams, or -1. */
int proxy_next_for_python(const Proxy *proxy, int index);
bool proxy_needs_python(const Proxy *proxy, const Front *front);
