"""The server side of Redis replication: PSYNC, SYNC and REPLCONF, answered from snapshots and the committed
log (decision 26).

A *follower* is a client that has sent PSYNC or SYNC, such as a stock Valkey or `redis-cli --rdb`. It is not a
member of the shard: it does not vote, and no write waits for it. Every member with an engine serves
followers, with the same replication id and offsets.

| module | job |
|---|---|
| `server.py` | the commands, the list of followers, and the timer that sends them data |
| `client.py` | one follower's state, from its request to the stream of effects |
| `full_sync.py` | taking a snapshot and reading its file |
| `probes.py` | asking the primary for its commit index and for keep-alives |
| `replication_id.py` | the id of the shard's history |
| `options.py` | REPLCONF |
| `permissions.py` | which users may follow, and what they may see |
| `stream_edits.py`, `compatibility.py` | masking messages, and relabeling data for older servers |
| `unsupported.py` | the writes that older servers cannot apply |
"""

HOLDS_SHARED_STATE = False  # in all modules of this package
