"""Appends a feed to an ordinary stream, exactly once (`azimuth changes --to-stream`). Read in this order:

position.py   the names of the two keys, and the position that is stored beside the stream
dialogue.py   how this package sends commands without doing I/O
writer.py     compares the position, appends changes, and stores the next position, in one transaction
trimming.py   keeps the stream within its limits, without dropping what a consumer group still needs

../commands/to_stream.py runs them against real nodes.
"""
