"""Backups of a whole cluster, which the manual calls snapshots. Elsewhere in the source, a snapshot is a
node's own (cluster/shard/snapshot/).

Read commands/ first: it takes, stores, verifies and restores backups from outside the nodes. process/ runs
the daily schedule in a node, and consistent_cut.py holds its writes for a moment. profile.py defines what a
backup holds besides the data. A restore to a time is in cluster/archive/.
"""
