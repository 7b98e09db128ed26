"""The log archive with real stores, keys and engines.

store.py     adapts a snapshot store to the archive's interface
keys.py      the archive's key: creating, opening and rewrapping it
worker.py    the child process through which a primary writes its shard's archive
deletion.py  checks an archive before it or a shard is deleted
listing.py   finds the archives of a store and their restorable times
events.py    the texts of `azimuth events`
staleness.py checks that the archive of a running cluster still grows
times.py     parses and formats the times that users see
choose.py    chooses the archive and the plan for a restore
idle_shards.py  confirms a time after the last segment of an idle shard
ends.py      the histories that `latest` could mean
replayer.py  replays a plan; feed.py and scratch_data.py prepare each shard's data
restore.py   restores a cluster to a time
"""
