"""The change feed with real nodes and stores.

json_lines.py  formats changes
feed.py        opens a reader for a cluster's directory, and waits for its batches
"""
