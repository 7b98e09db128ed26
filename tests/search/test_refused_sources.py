"""Tests that an index which can crash the search module is also refused in a file and from a followed
source."""

from pathlib import Path

import pytest

from azimuth.cluster.migration.errors import CannotFollow
from azimuth.cluster.migration.indexes import Indexes
from azimuth.cluster.rdb.module_data import read_module_data
from azimuth.cluster.runtime.valkey.index_records import RECORD_TYPES, RefusedIndex, load_index_records
from azimuth.cluster.system.valkey.modules import ModuleFile
from tests.search.engines import search_engine
from tests.support.modules import JSON, SEARCH, needs_modules
from tests.support.stock_engine import valkey_binary

pytestmark = pytest.mark.process


@pytest.mark.parametrize(
    "logged",
    [
        b"FT._CREATEIFNX i FILTER @a%@b SCHEMA a TAG",
        b"FT._ALTERIFNX i SCHEMA ADD v VECTOR HNSW 8 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2 M 1",
    ],
)
def test_unsafe_definition_in_the_stream_of_a_source_stops_the_migration(logged):
    with pytest.raises(CannotFollow, match="can crash the search module"):
        Indexes(lambda: b"stamp").apply(logged.split())


@needs_modules
def test_unsafe_definition_in_a_file_is_refused():
    with search_engine() as engine:
        engine.must("FT.CREATE ratio FILTER @a%@b SCHEMA a NUMERIC b NUMERIC")
        engine.must("SAVE")
        content = Path(engine.must("CONFIG GET dir")[1].decode(), "dump.rdb").read_bytes()
    records = [one for one in read_module_data(iter([content])) if one.module_type in RECORD_TYPES]
    modules = [ModuleFile(Path(JSON)), ModuleFile(Path(SEARCH))]
    with pytest.raises(RefusedIndex, match=r"the index 'ratio' is refused \(The divisor"):
        load_index_records(Path(valkey_binary()), modules, records)
