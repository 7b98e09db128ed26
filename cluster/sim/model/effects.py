"""What a unit of the model engine's work propagates, as replicas get it (rules 2, 3 and 6 in engine.py)."""

from collections.abc import Sequence

from azimuth.cluster.sim.model.parser import pack


def as_stream(
    effects: Sequence[tuple[int, Sequence[bytes]]], database: int | None, *, newer: bool
) -> tuple[bytes, int]:
    """`effects` with their databases; `database` is where the stream stands, None: that must be said. Returns
    the bytes, and where it stands then."""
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
