"""A node's part in the log archive (archive/).

time_marker.py  writes time marks on the primary, and follows them on every member
archiver.py     decides when and what to archive, and keeps the log that is not archived yet
completeness.py remembers where the data were incomplete, until that is archived
session.py      copies the log and base snapshots to the archive while the node is primary
"""
