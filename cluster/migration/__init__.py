"""Live migration: a shard applies the replication streams of other servers, and refuses clients' writes.

A *migration* has one *source* for each shard of the followed server or cluster. The primary of each of our
shards connects to the sources as a replica does, and keeps the keys of its own slots (decision 25).

| module | owns |
|---|---|
| `record` | the replicated state: the definition, the outcome and each source's position |
| `link` | the interface to the connection with a source, which the runtime or the simulator supplies |
| `completeness` | whether the data are incomplete, for status, snapshots and the archive |
| `status` | what a node reports about the migration |
| `manager` | the committed record, and the requests to start, promote and cancel |
| `source_reader` | the steps for one source: connect, copy, apply the stream, reconnect |
| `connection` | the data of one link that is not applied yet, and backpressure |
| `stream_parser` | offsets, transactions, databases and flushes in the stream |
| `command_filter` | our part of a command, with `scope`, `renewals`, `libraries` and `indexes` |
| `emulations` | the engine's equivalents of the commands of Redis 8, besides shard/rewrites.py |
| `data_loss` | whether a new copy may replace the data |
| `applier` | executing batches on the engine, and keeping failed ones out of the log |
| `lag` | the source's own offset, for the status and for promotion |
"""
