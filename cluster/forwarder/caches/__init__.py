"""Keeps client-side caches from staying stale when a client's tracking moves to another connection.

Such a client gets a null invalidation (front/session/tracking.py), which several libraries ignore. So each
null is followed by invalidations that name the keys. Each names one key, because redis-rs reads only the
first. All wait for the replies in flight, which the client would otherwise cache afterwards. If the names
are known to be incomplete, the connection is closed, which makes most of those libraries discard their cache.
In cluster mode they are known only with OPTIN, because other reads take the native path.

| module | owns |
|---|---|
| `guard.py` | the events of the sessions, and the closing of their connections |
| `option.py` | the option that asks for that closing |
| `read_keys.py` | the keys that clients have read, of which a new primary knows nothing |
| `broadcasts.py` | the log positions of the clients with BCAST, from which a primary finds the changed keys |
"""
