"""The Python side of the native path, which runs common commands in C."""
