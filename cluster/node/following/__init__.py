"""Following: a shard applies the replication streams of other servers, and refuses clients' writes.

A *migration* has one *source* for each shard of the followed server or cluster. The primary of each of our
shards connects to the sources as a replica does, and keeps the keys of its own slots (decision 25).

| module | owns |
|---|---|
| `record` | the replicated state: the definition, the outcome and each source's position |
| `link` | the interface to the connection with a source, which the runtime or the simulator supplies |
| `status` | what a node reports about the migration |
"""
