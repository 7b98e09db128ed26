"""User snapshots: a whole cluster's data under a name, in a place of the user's own.

    store.py   where they are kept: the interface, and a directory behind it
    s3.py           the same on anything that speaks S3 (optional, needs boto3)
    catalog.py         what a snapshot is, and what can be done to one without a cluster
    scratch_engine.py      a short-lived engine that holds one data file, to look into it
    create.py       from a running cluster into a store
    control/snapshots/restore/run.py      from data files into a cluster

Rules:
1. A snapshot exists once its `manifest.json` has its name. That is written last and removed first, so an
   interrupted command leaves no half of one. Its data files lie under a name drawn for each attempt: two
   commands at once cannot mix theirs.
2. Nothing that was read is believed before its SHA-256 is that of the manifest, and the manifest's own
   checksum is right. What does not fit is `SnapshotInvalid`, one line that names the piece.
3. Every shard is at one committed point of its own. Shards are not at the same moment: there are no writes
   across shards that this could tear.
4. Commands that fail leave nothing: no snapshot, no cluster that was made for it, no file.

Left out: encryption, incremental snapshots, deletion of the leftovers of a command that was killed with
SIGKILL (they are shown by `list` as unfinished; `delete` removes them).
"""
