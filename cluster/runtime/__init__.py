"""The I/O shell that a node process loads: asyncio, gRPC, files, clocks and child processes.

The shell drives the pure packages (`cluster/node/` and below) and makes no decisions of its own.
`node_process` connects the parts: `storage` writes the WAL and snapshots, `net` carries messages between
nodes and clients, and `valkey` runs the engine. Any operation here may fail, be slow or be killed at any
instruction. What the node may conclude from a failure is documented where the failure is handled.
"""

import os

# gRPC reads these variables once, when it is first imported. Its own log lines would go to stderr in a
# different format from ours. Its fork handlers are only overhead, because a running node never forks without
# exec.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
