"""Exporting a file in which the data of a module come before the function libraries."""

from pathlib import Path

import pytest

from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.functions import make_portable
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import find_modules
from tests.support.modules import SEARCH, needs_modules

pytestmark = pytest.mark.process

LIBRARY = "#!lua name=lib\nserver.register_function('f', function() return 1 end)"
INDEX = "FT.CREATE i SCORE 0.5 SCHEMA t TEXT WEIGHT 2 v VECTOR HNSW 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2"


@needs_modules
def test_functions_behind_a_search_index_are_made_portable(tmp_path: Path) -> None:
    engine, modules, rdb = find_engine(None), find_modules([SEARCH]), DataFile(tmp_path / "dump.rdb")
    with loaded(engine, DataFile(tmp_path / "none.rdb"), "no data", modules=modules) as scratch:
        scratch.client.execute_command(*INDEX.split())
        scratch.client.function_load(LIBRARY)
        scratch.client.save()
        rdb.path.write_bytes(Path(scratch.client.config_get("dir")["dir"], "data.rdb").read_bytes())
    assert make_portable(rdb.path) == {"lib": True}
    with loaded(engine, rdb, "the export", modules=modules) as scratch:
        assert scratch.functions() == {"lib": LIBRARY.replace("server.", "redis.").encode()}
        assert len(scratch.client.execute_command("FT._LIST")) == 1
