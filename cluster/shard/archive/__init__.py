"""The log archive: a copy of each shard's committed log in a snapshot store, for point-in-time restore. Pure.

    marks.py      time marks, which the primary writes into the effect stream
    timeline.py   turns time marks into the points that can be restored
    objects.py    the store interface, and the versioned, checksummed envelope of every object
    layout.py     the names and headers of segments and base snapshots
    catalog.py    a listing of the archive: which segments connect to which base snapshot
    histories.py  tells apart the data from before and after a shard lost all its disks
    writer.py     appends to one shard's archive; pruning.py deletes what has expired
    writer_records.py  allows one writer at a time; late_segments.py ignores the last uploads of a former one
    pages.py      lists parts of an archive, for the writer
    metadata.py   keeps the archive's identity and key in the store
    plan.py       chooses the log position and the slots of each shard for a time
    arrivals.py   corrects the initial slots for that choice
    replay.py     reads and verifies the data of a plan

node/archive/ drives the writer, and control/archive/ restores with a real engine.

Rules:
1. Only committed entries are archived, and no segment is modified. Two nodes that archive the same shard at
   once therefore write overlapping segments with the same content.
2. A time can be restored only from a base snapshot and an unbroken chain of segments. Anything else raises
   `NotRestorable` or `ArchiveDamaged`.
3. The archive holds effects and slot ownership. It holds no users, settings or members.
"""
