"""The change feed with real nodes and stores.

json_lines.py  formats changes
node_logs.py   reads the logs of the running nodes
feed.py        opens a reader for a cluster's directory, and waits for its batches
to_stream.py   appends a feed to a stream, over slot_connection.py; stream_metrics.py serves its metrics
undo.py        undoes the changes between two times
old_values.py  reads the old values from a replay, and compares them with the cluster's
undo_writer.py writes them in transactions, on the connections of undo_link.py
"""
