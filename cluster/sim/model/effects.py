"""The encoding of the model engine's effects as a replication stream (see the rules in engine.py)."""

from collections.abc import Sequence

from azimuth.cluster.sim.model.parser import pack


def as_stream(
    effects: Sequence[tuple[int, Sequence[bytes]]], database: int | None, *, newer: bool
) -> tuple[bytes, int]:
    """Encode the writes of one command or transaction for the replication stream.

    Returns the bytes and the database that the stream has selected afterwards.

    * `effects`: the writes, as (database, command) pairs. Several writes are wrapped in MULTI and EXEC.
    * `database`: the database that the stream has selected so far, or None to force a SELECT.
    * `newer`: whether to imitate a newer engine version, by encoding a simple SET as MSETEX. Older engines do
      not know that command.
    """
    commands: list[Sequence[bytes]] = []
    for wanted, effect in effects:
        if wanted != database:
            commands.append([b"SELECT", b"%d" % wanted])
            database = wanted
        commands.append(_newer_form(effect) if newer else effect)
    if len(effects) > 1:
        commands = [[b"MULTI"], *commands, [b"EXEC"]]
    assert database is not None, "a unit without effects propagates nothing"
    return b"".join(map(pack, commands)), database


def _newer_form(effect: Sequence[bytes]) -> Sequence[bytes]:
    return (b"MSETEX", b"1", *effect[1:]) if len(effect) == 3 and effect[0].upper() == b"SET" else effect
