"""Sends clients' commands to the primaries, for a router or a follower of a plain cluster, and settles those
whose connection is lost. Does no I/O. docs/internals/settlement.md explains the design.

| module | owns |
|---|---|
| `forwarder.py` | all connections to primaries, and when a client leaves a former one |
| `handshake.py` | the commands with which a connection begins |
| `states.py` | the table of a connection's states |
| `connection.py` | the state of one connection, and the numbering of its requests |
| `forwarding_lane.py` | one client's commands on one connection, and the reaction to its loss |
| `resumption.py` | the settlement of one lost connection |
| `settler.py` | the keys of connections, and the wait for the next primary |
| `pause_detector.py` | the delay after this process was paused |
| `caches/` | the invalidation of client-side caches by name |
| `open_sessions.py` | the table of sessions, with their limits and timeouts |

What the primary must know too is in front/settlement/ and front/forwarding/protocol.py.
"""
