"""The client-facing layer of a node: RESP parsing, the command table, sessions, and lanes. Does no I/O.

A command passes through the subpackages in this order:

1. `protocol` parses the client's bytes into a `Command(args, raw)` and looks up its `CommandSpec`.
2. `session` routes the command: it replies itself, rejects the command, or sends it to the engine.
3. `commands` implements the commands that the node answers itself.
4. `rules` refuses or rewrites the commands that would not replicate safely.
5. `lanes` carries the command to the engine, and the reply back through the gate. On a follower or a router,
   `forwarding` and `settlement` carry it to a primary.

`native` hands the common commands to C instead, and `clients` has what all connections share.

The invariant of this package: **the engine executes exactly the command that the front parsed**. `raw` is
always a strict RESP2 array of bulk strings, and key positions come from the engine's own COMMAND table. So
the engine cannot interpret a command differently, which would allow request smuggling or put a key on the
wrong shard.
"""
