"""Live migration: a shard applies the replication streams of other servers, and refuses clients' writes.

A *migration* has one *source* for each shard of the followed server or cluster. The primary of each of our
shards connects to the sources as a replica does, and keeps the keys of its own slots (decision 25).

Read the files in this order:

| module | owns |
|---|---|
| record.py | the replicated state: the definition, the outcome and each source's position |
| link.py | the interface to the connection with a source, which process/ or the simulator supplies |
| manager.py | the committed record, and the requests to start, promote and cancel |
| source_reader.py | the steps for one source: connect, copy, apply the stream, reconnect |
| connection.py | the data of one link that is not applied yet, and backpressure |
| stream_parser.py | offsets, transactions, databases and flushes in the stream |
| command_filter.py | our part of a command, with scope.py, renewals.py, libraries.py and indexes.py |
| emulations.py | the engine's equivalents of the commands of Redis 8, besides cluster/shard/rewrites.py |
| applier.py | executing batches on the engine, and keeping failed ones out of the log |
| spool.py | a new copy, until it is complete |
| logged_copy.py | a complete new copy in the log, for the next primary |
| data_loss.py | whether a new copy may replace the data |
| completeness.py | whether the data are incomplete, for status, snapshots and the archive |
| lag.py | the source's own offset, for the status and for promotion |
| status.py, errors.py | what a node reports about the migration |

These files are pure. process/ has a node's connections to the sources, and commands/ is
`azimuth replication`.
"""
