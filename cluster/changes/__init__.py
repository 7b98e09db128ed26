"""The change feed: every committed change of a cluster, once, and in commit order for each key.

One reader outside the nodes merges the shards' logs. Read the files in this order:

1. What is read: logs.py defines a position in a shard's log, and the interface to the nodes' logs.
   log_client.py implements it with the requests of log_protocol.py, which log_server.py answers on a node,
   with log_times.py, log_database.py and begun_streams.py.
   archived_logs.py reads the same from the log archive.
2. What comes out: events.py has a change, and tokens.py the position of a whole feed.
3. How: decoder.py turns one shard's effects into changes, with the patterns of key_filter.py. merger.py
   orders the shards across slot moves. cuts.py finds a time, and reader.py chooses each shard's source.
4. to_stream/ appends a feed to an ordinary stream, exactly once.
5. Undo: changed_keys.py finds the keys to write back, and those to leave alone.

These files are pure. commands/ connects them to real nodes and stores.

Rules:
1. A position that cannot be read is an error, never a gap.
2. No write waits for a reader, and no reader keeps a node's log beyond its usual limit.
"""
