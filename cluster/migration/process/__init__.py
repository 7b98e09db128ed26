"""A node's connections to the source of a live migration: a Redis, a Valkey or another Azimuth cluster.

* config.py: the source's address and credentials.
* connection.py: one authenticated connection, and the errors of the source.
* server_info.py: a server's reply to INFO.
* discovery.py: finds the source's shards and their current primaries.
* lineage.py: chooses the server that continues the applied stream.
* sentinel.py: detects Sentinels, which a pause would make fail over.
* deletion_check.py: holds back deletions that may be part of a resharding.
* link.py: the replication protocol (PSYNC) towards one source shard.
* copy.py: converts the RDB file of a full copy to commands.
* spool_file.py: the temporary file of a copy that replaces an earlier one.
* links.py: creates the links that the node (cluster/migration) asks for.
* survey.py: reads the state of all shards of the source, and pauses its writes.
* admin.py: the admin requests behind `azimuth replication`.

Only nodes connect to the source. The command line needs neither a route to it nor, after `start`, its
password. No message of this package contains the password.
"""
