"""User snapshots: a named copy of a whole cluster's data, kept in a directory or an S3 bucket.

    store.py           the repository interface, and its implementation on a directory
    s3.py              the implementation on S3 (optional, needs boto3)
    locations.py       opens a repository or a file by its path or URL
    known_stores.py    opens a store for a cluster, which remembers the store's identity
    claims.py          the claim of a command that is writing into a snapshot's folder
    catalog.py         the manifest, and listing, copying, exporting and deleting snapshots
    data_files.py      data files and their encryption; rewrap.py changes the master key
    create.py          takes a snapshot of a running cluster
    consistent_cut.py  makes all shards begin it at one instant
    snapshot_profile.py  adds the cluster's users and settings to a snapshot, and reads them
    automatic.py       takes the daily snapshot and deletes expired ones; daily.py runs it for a node
    excluded_keys.py   removes test keys and the keys of other shards' slots from a new snapshot
    scratch_engine.py  a short-lived engine that loads one data file for inspection
    file_digest.py     computes the digest of a data file in parts, for a node
    verify.py          verifies a snapshot without a cluster
    needed_modules.py  finds the engine modules that a snapshot needs
    export_format.py   converts an exported file for the server that will load it
    rdb_records.py     splits an RDB file into records; functions.py rewrites its libraries
    restore/           loads snapshots and RDB files into a cluster
    imports/           checks and converts the RDB files of other servers before that
    salvage/           makes a snapshot from the data directories of nodes whose shard lost its majority

Rules:
1. A snapshot exists once its `manifest.json` does. That file is written last and removed first, so an
   interrupted command leaves no partial snapshot. Each attempt stores its data files under a random name, so
   concurrent commands cannot mix their files.
2. No data is trusted until the manifest's own checksum is valid and the data has the manifest's SHA-256. A
   mismatch raises `SnapshotInvalid` with a one-line message that names the shard.
3. A snapshot has the states that all shards had at one instant, unless its manifest lacks `consistent_cut`.
4. A failed command leaves nothing behind: no snapshot, no new cluster and no file.

Left out: incremental snapshots, and automatic cleanup after SIGKILL (`list` shows such leftovers as
unfinished, and `delete` removes them).
"""
