"""The names and values of the cluster-wide settings, the watcher of their files, and their audit record."""

import json
import os
from dataclasses import replace
from pathlib import Path

import pytest

from azimuth.cluster.access.process.iam import IamKey
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.logs.audit import described
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.runtime.settings import schema
from azimuth.cluster.runtime.settings.files import FileWatcher
from azimuth.cluster.system.config import ClusterConfig, SnapshotSettings
from tests.support.topologies import make_topology

DEFAULT = ClusterConfig(make_topology(shards=1, replicas=2))
CHANGED = replace(
    DEFAULT,
    engine_parameters={"hz": "20", "notify-keyspace-events": ""},
    network_allow=(),
    snapshots=SnapshotSettings(daily_at="04:30", retention_days=3, store="s3://bucket/a b"),
)


def test_configuration_converts_to_settings_and_back() -> None:
    assert schema.values_of(DEFAULT) == {}
    assert schema.with_values(DEFAULT, schema.values_of(CHANGED)) == CHANGED
    assert schema.with_values(CHANGED, {}) == DEFAULT


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("archive.retention", "1"),
        ("parameters.timeout", "soon"),
        ("network.allow", "everybody"),
        ("snapshots.retention_days", "many"),
        ("snapshots.retention_days", "99"),
        ("snapshots.daily_at", "25:00"),
        ("iam.KEY", "{}"),
    ],
)
def test_invalid_setting_is_refused_from_a_command_and_skipped_from_a_newer_node(name, value) -> None:
    with pytest.raises(ConfigError):
        schema.with_changes(DEFAULT, {name: value})
    assert schema.with_values(DEFAULT, {name: value}) == DEFAULT
    assert schema.keys_in({name: value}) == {}


def test_audit_record_names_an_access_key_without_its_secret() -> None:
    values = schema.values_of_keys({"KEY": IamKey("top-secret", "eu-west-1", ("app",))})
    changes = json.dumps({name: [0, value] for name, value in values.items()}).encode()
    audited = str(described(admin_pb2.SettingsRequest(changes=changes)))
    assert "iam.KEY" in audited and "eu-west-1" in audited and "top-secret" not in audited


def test_changed_file_is_noticed_once(tmp_path: Path) -> None:
    path, replacement = tmp_path / "cluster.toml", tmp_path / "new"
    watcher = FileWatcher(path)
    assert watcher.poll() is None
    for text in "ab":
        replacement.write_text(text)
        os.utime(replacement, (5, 5))
        os.replace(replacement, path)
        assert (watcher.poll(), watcher.poll()) == (5_000, None)
    path.unlink()
    assert watcher.poll() is None
