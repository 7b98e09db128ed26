"""A node's data directory, and how the node starts from it. Real and simulated nodes both run this code.

| module | owns |
|---|---|
| `files` | the names in the directory, the interface to its storage, and marker files |
| `startup` | what a node does with an intact, missing, corrupt or unencrypted log |
| `set_aside_log` | whether a log that was set aside may be used again |
| `newer_data` | the refusal of files that a newer release has written |
"""
