"""The write-ahead log (WAL) on disk: its format, writer, reader, recovery and encryption. Pure."""
