/* The streams that a router opens for its clients without a session (admission.h).

   C sends a pipelined AZIMUTH.OPEN (cluster/front/forwarding/opening.py), and the client's commands directly
   behind it. The upstream counts as bound from the start. If the primary refuses the opening, it has run none
   of those commands, and the client's new session sends them again. */

#pragma once

#include "upstream.h"

enum { OPENING_PAUSE_US = 100000 }; /* after a refusal; the router then has the primary's next report */

typedef struct Proxy Proxy;

/* A shard's primary, as its last report describes it. Python owns the memory of the slice. */
typedef struct {
    uint64_t node; /* as in `Upstream.leader`; 0 if the shard has no primary */
    uint64_t term, epoch;
    Slice identity; /* the arguments of AZIMUTH.EXPECT as bulk strings; empty if there is no primary */
    int64_t paused_until_us;
} OpeningTarget;

typedef struct {
    Proxy *proxy; /* NULL except at a router */
    /* `proxy_open_upstream`, which the front cannot name because it is built without I/O */
    Upstream *(*open_upstream)(Proxy *, Client *, uint32_t place, const OpeningTarget *);
    Buffer token;                             /* the router's */
    Buffer keys;                              /* unused keys for connections, which Python supplies */
    OpeningTarget targets[ROUTED_SHARDS_MAX]; /* by the shard's index, which is 0 for a plain cluster */
} Openings;

/* Return whether an upstream that C has opened leads to a former primary. */
static inline bool is_at_former_primary(const Openings *openings, const Upstream *upstream) {
    const OpeningTarget *target = &openings->targets[upstream->shard];
    return target->node != upstream->leader || target->term != upstream->term;
}
