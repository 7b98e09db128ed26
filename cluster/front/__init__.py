"""The client-facing layer of a node: RESP parsing, the command table, sessions, and lanes. Does no I/O.

A command passes through the subpackages in this order:

1. `protocol` parses the client's bytes into a `Command(args, raw)` and looks up its `CommandSpec`.
2. `session` routes the command: it replies itself, rejects the command, or sends it to the engine.
3. `engine` carries the command to the engine on a lane, and the reply back through the gate.
4. `commands` implements the commands that the node answers or edits itself.

The invariant of this package: **the engine executes exactly the command that the front parsed**. `raw` is
always a strict RESP2 array of bulk strings, and key positions come from the engine's own COMMAND table. So
the engine cannot interpret a command differently, which would allow request smuggling or put a key on the
wrong shard.
"""
