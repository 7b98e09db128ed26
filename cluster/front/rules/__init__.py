"""The rules that make a command deterministic and safe to replicate, with their guards and Lua scripts."""

HOLDS_SHARED_STATE = False  # in all modules of this package
