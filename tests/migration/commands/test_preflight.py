"""The warnings before a migration starts."""

from contextlib import nullcontext

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.migration.commands.preflight import Inspection, check_hash_fields, source_warnings
from azimuth.cluster.runtime.pb import admin_pb2


@pytest.mark.parametrize(
    ("info", "is_faulty"),
    [
        ("redis_version:7.2.9", False),
        ("redis_version:7.4.5", True),
        ("redis_version:7.4.6", False),
        ("redis_version:8.0.3", True),
        ("redis_version:8.2.0", False),
        ("valkey_version:8.1.4", False),
        ("valkey_version:9.0.1", True),
        ("valkey_version:9.0.2", False),
        ("valkey_version:9.0.1\nnative_fallback_percent:0", False),  # Azimuth rewrites these commands
    ],
)
def test_source_that_replicates_expiring_fields_wrongly_gets_a_warning(info, is_faulty):
    inspection = Inspection(admin_pb2.SourceReply(servers=[{"address": "127.0.0.1:1", "info": info}]), [])
    warnings = source_warnings(inspection, inspection.servers)
    assert any("HINCRBYFLOAT" in warning for warning in warnings) == is_faulty


@pytest.mark.parametrize(
    ("info", "is_refused"),
    [
        ("redis_version:7.4.5 db0:keys=1,subexpiry=1 cmdstat_hincrbyfloat:calls=3", True),
        ("redis_version:8.0.3 cmdstat_hpexpire:calls=1 cmdstat_hincrbyfloat:calls=3", True),
        ("redis_version:7.4.5 db0:keys=1,subexpiry=0 cmdstat_hincrbyfloat:calls=3", False),
        ("redis_version:7.4.5 db0:keys=1,subexpiry=1 cmdstat_hincrby:calls=3", False),
        ("redis_version:7.4.5 db0:keys=1,subexpiry=1 cmdstat_hincrbyfloat:calls=0", False),
        ("redis_version:7.4.6 db0:keys=1,subexpiry=1 cmdstat_hincrbyfloat:calls=3", False),
        ("valkey_version:9.0.1 db0:keys=1,keys_with_volatile_items=1 cmdstat_hincrby:calls=3", True),
        ("valkey_version:9.0.2 db0:keys=1,keys_with_volatile_items=1 cmdstat_hincrby:calls=3", False),
    ],
)
def test_source_that_may_have_replicated_a_field_wrongly_is_refused(info, is_refused):
    reply = admin_pb2.SourceReply(
        servers=[{"primary_address": "127.0.0.1:1", "primary_info": info.replace(" ", "\r\n")}]
    )
    with pytest.raises(ConfigError, match="Upgrade the source") if is_refused else nullcontext():
        check_hash_fields(reply, "Nothing was started")


@pytest.mark.parametrize(("dataset", "is_too_large"), [(20_000_000, True), (2**64 - 14_472, False)])
def test_source_whose_measurement_underflows_is_not_too_large(dataset, is_too_large):
    info = f"used_memory:1000000\nused_memory_dataset:{dataset}\nmaxmemory:10000000"
    inspection = Inspection(admin_pb2.SourceReply(servers=[{"address": "127.0.0.1:1", "info": info}]), [])
    warnings = source_warnings(inspection, inspection.servers)
    assert any("add shards or memory" in warning for warning in warnings) == is_too_large
