"""Restores snapshots and imports RDB files, into a new or a running cluster.

run.py           chooses one of the three ways below, and verifies the result
new_cluster.py   builds one data file for each shard of a new cluster; disk_space.py checks for room
bulk_load.py     sends such files to the shards of an empty running cluster
key_writer.py    writes key by key, in the batches of batches.py, over the links of shard_link.py
large_values.py  writes the values that are too large for one command
lost_replies.py  finds out which writes were executed although their replies were lost
undo.py          removes the keys of a failed restore
indexes.py       restores index definitions
protection.py    gives the cluster the backup's users, settings, encryption and TLS
mark.py          marks the data as incomplete until they are verified
"""
