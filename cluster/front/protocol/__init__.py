"""The Redis protocol (RESP) and the table of commands."""

HOLDS_SHARED_STATE = False  # in all modules of this package
