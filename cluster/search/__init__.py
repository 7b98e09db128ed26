"""Search across shards: any node answers an FT.* command by asking the shards' primaries.

Read the files in this order:

| module | contents |
|---|---|
| service.py | the entry point: checks permissions, and chooses how each command is run |
| fan_out.py | asks all shards, and retries until their answers form one complete result |
| shard_queries.py | executes those queries on a primary |
| memory.py | counts and limits the replies of queries in progress |
| definitions.py | keeps the index definitions equal on all shards |
| messages.py | the messages between nodes |
| host.py | the access of these parts to other nodes, the slot map and the engine |
| queries/ | parses the commands, and merges the replies |
"""
