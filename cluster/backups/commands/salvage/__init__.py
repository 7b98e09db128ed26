"""Makes a user snapshot from the data directories of nodes, for shards that have lost their majority.

    history.py          the longest sequence of a snapshot and log entries that a node's files prove
    node_directory.py   reads a node's directory, and never writes to it
    slots.py            decides which shard's copy supplies each slot
    shard_file.py       replays a copy in a temporary engine, and writes the snapshot's data file
    run.py              chooses a copy of each shard, and stores the snapshot

One node's log is not the truth: it can lack writes that a majority acknowledged without this node, and it can
end with writes that were never committed. So the result is a snapshot for a new cluster, and never goes back
into the old shard.
"""
