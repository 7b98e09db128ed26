"""The log archive: a copy of each shard's committed log in a snapshot store, for point-in-time restore.

Read the files in this order:

1. What is stored: objects.py has the store's interface and the envelope of every object, and layout.py their
   names and headers. marks.py defines the time marks in the log, which time_marker.py writes.
2. When it is stored: archiver.py is the node's part, which keeps the log that is not archived yet. On a
   primary, session.py copies the log and base snapshots. completeness.py adds where data were incomplete.
3. How it is stored: writer.py appends to one shard's archive, with the listings of pages.py. metadata.py
   keeps the archive's identity and key in place, and pruning.py deletes what has expired.
4. Who may store it: writer_records.py allows one writer at a time, takeover.py decides whether a primary may
   become that writer, and copy_ids.py tells two running copies of a cluster apart.
5. How a time is restored: catalog.py lists the archive, without the uploads that late_segments.py rejects.
   timeline.py and histories.py find the times that can be restored. plan.py chooses each shard's position and
   slots, and replay.py reads and verifies the data.
6. operations.py completes the archive before nodes are stopped.

These files are pure. process/ connects a node's archiver to a real store, and commands/ restores with real
stores, keys and engines.

Rules:
1. Only committed entries are archived, and no segment is modified. Two nodes that archive the same shard at
   once therefore write overlapping segments with the same content.
2. A time can be restored only from a base snapshot and an unbroken chain of segments. Anything else raises
   `NotRestorable` or `ArchiveDamaged`.
3. The archive holds effects, slot ownership, and the users and settings (profiles.py). It holds no members.
"""
