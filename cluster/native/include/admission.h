/* The clients that C admits, serves and closes without a Python session
   (cluster/front/session/sessionless.py).

   C decides nothing here, but repeats Python's decisions. It admits a client only from a host that Python has
   admitted before, and only while there are too few clients for any connection limit to apply. The hosts are
   forgotten together with the reply cache.

   Such a client has only a record, and commands in flight: at a primary on a shared lane, and at a router on
   streams that C has opened (opening.h). At the primary, such a stream is a client without a session too.
   Python gives a client a session at its first event, and from then on only Python closes it. */

#pragma once

#include "client_record.h"

enum { KNOWN_HOSTS_MAX = 1024, ADDRESS_BYTES_MAX = 64 };
enum { ROUTER_CLIENT_ID_BITS = 42 }; /* the position of the highest bit in the id of a router's client */

/* A host whose clients Python admits. Python owns the memory of the slices. */
typedef struct {
    Slice host;           /* `data` is NULL in an empty bucket */
    uint32_t clients_max; /* no limit applies to this host while C has fewer clients in total */
    RecordChange first;   /* the state of a new connection */
} KnownHost;

/* The totals of the clients that have not got a session. */
typedef struct {
    uint32_t open;
    uint64_t closed, commands, bytes_in, bytes_out;
} SessionlessTotals;

typedef struct {
    KnownHost hosts[KNOWN_HOSTS_MAX]; /* open addressing; Python fills at most half of the buckets */
    uint64_t last_id;                 /* of any client of the node, as CLIENT LIST shows it */
    SessionlessTotals totals;         /* with only the counters of the closed clients */
    int64_t login_lease_end_us;       /* from then on, a router repeats no login */
    Buffer closed_logins; /* the ids, as in `last_id`, of the closed clients whose login Python has taken */
    Buffer closed_tls;    /* the ids in C of closed clients whose TLS connection Python must free */
} Admission;

/* A selection among the clients without a session. */
typedef enum {
    SESSIONLESS_ALL,
    SESSIONLESS_WITH_STATE,     /* those that have a transaction, a dedicated lane or a blocking command */
    SESSIONLESS_WITH_TIMEOUT,   /* those that are late with their login, or have sent a part of a command */
    SESSIONLESS_DIRECT,         /* those that are not a router's bound stream */
    SESSIONLESS_BOUND,          /* those that are */
    SESSIONLESS_OUTDATED,       /* at a router: those with an upstream to a former primary */
    SESSIONLESS_WITH_NEW_LOGIN, /* those that are logged in, and whose login Python has not taken */
} SessionlessFilter;

Slice address_host(Slice address); /* returns the part of host:port before its last colon */

/* Return the bucket that holds `host`, or the empty one where it belongs. */
KnownHost *admission_host_place(Admission *admission, Slice host);
