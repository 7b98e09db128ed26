"""The Redis protocol (RESP) and the table of commands."""
