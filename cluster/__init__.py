"""Azimuth: a durable, multi-AZ, Redis-compatible cluster around an unmodified Valkey.

Layers, lowest first (tests/test_layers.py enforces them): `raft`, `wal`, `az` and `engine` are the base;
`shard` combines them; `front` speaks RESP; `node` is one node without I/O; `native` is its fast path in C.
`runtime` gives a node sockets, files, clocks and processes, and `sim` simulates those. `control` is the
operator's side, `live` runs throw-away clusters, and `service` is `azimuth serve`.

Each feature has one folder: `access`, `archive`, `backups`, `migration`, `scenario`, `search` and
`slot_moves`.
"""

import sys

if sys.flags.optimize:
    # Assertions are part of the product: they stop a node before it violates a guarantee.
    raise RuntimeError("azimuth refuses to run under python -O: its assertions guard your data")
