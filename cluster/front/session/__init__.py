"""One client's connection: a `Session` and its parts.

Each part owns its state, and uses only the parts above it in this table. Of the session it sees only the
`Client` interface (front/clients/client_state.py). The client's identity and counters belong to no part, but
are in its record (front/clients/connection_record.py).

| part | owns |
|---|---|
| `Output` | the socket's sending side, backpressure and unread bytes |
| `CommandQueue` | the parser, and the commands that wait to be dispatched |
| `PipelineWrites` | whether a write of the current pipeline has run |
| `ReplyQueue` | the commands in flight, deferred push messages, CLIENT REPLY |
| `Timeouts` | the timeouts for incomplete commands, logins and closing |
| `OutageWait` | how long the client's pipeline has waited for each shard |
| `Pipeline` | the dispatch loop, its stall, and the wait for a primary |
| `Watch` | the watched keys |
| `Tracking` | CLIENT TRACKING, CLIENT CACHING and the relay of REDIRECT |
| `Subscriber` | the subscriptions and their pending confirmations |
| `LaneSelector` | the dedicated lane, and its copy of the client's record (front/clients/client_record.py) |
| `StateChange` | a pending or failed SELECT, AUTH or the like |
| `Listings` | the count of the served keys, while a slot move has left others in the engine |
| `Sender`, `Preflight` | single commands for the engine or the leader, and the checks that precede them |
| `NodeCommands` | the commands that the node answers |
| `TransactionCommands` | the open `Transaction` |
| `Dispatcher` | the choice among these handlers, and rejected commands, also those of stale_commands.py |
| `ClientOrder` | without the native path, the marks of the commands that are not sent yet |
| `NativeLink` | the client's state on the native path |

A client of a primary or a router has no session while C can serve it alone (sessionless.py).
"""

HOLDS_SHARED_STATE = False  # in all modules of this package
