"""RDB files to import."""

from pathlib import Path

from tests.search.engines import search_engine


def file_with_indexes(*commands):
    with search_engine() as engine:
        for command in commands:
            engine.must(*([command] if isinstance(command, str) else command))
        engine.must("SAVE")
        return Path(engine.must("CONFIG GET dir")[1].decode(), "dump.rdb").read_bytes()
