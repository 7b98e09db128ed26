"""Naming module files, the trial start with them, and their place in cluster.toml and in manifests."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from azimuth.cluster.errors import ConfigError, EngineError, SnapshotInvalid
from azimuth.cluster.shard.snapshot.manifest import Snapshot, decode
from azimuth.cluster.system.config import ClusterConfig, load, render
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import ModuleFile, find_modules, parse_module, versions_of
from azimuth.cluster.system.valkey.trial import try_engine
from tests.support.modules import BLOOM, JSON, SEARCH, needs_modules
from tests.support.topologies import make_topology

pytestmark = pytest.mark.process


def identify(*texts: str) -> dict[str, int]:
    return versions_of(try_engine(find_engine(None), 60, modules=find_modules(texts)))


@pytest.mark.parametrize(
    ("text", "path", "arguments"),
    [
        ("/my modules/a.so", "/my modules/a.so", ()),
        (" a.so.2.10  TIMEOUT 5 ", "a.so.2.10", ("TIMEOUT", "5")),
        ("x.so.d/a b.so --threads 2 'c d' ''", "x.so.d/a b.so", ("--threads", "2", "c d", "")),
    ],
)
def test_path_and_arguments_are_split_and_written_back(text: str, path: str, arguments: tuple) -> None:
    module = parse_module(text)
    assert module == ModuleFile(Path(path), arguments) == parse_module(str(module))


def test_unusable_file_is_refused_with_the_reason(tmp_path: Path) -> None:
    (tmp_path / "plain.so").touch(0o600)
    (tmp_path / "ok.so").touch(0o700)
    for texts, reason in (
        (["none.so"], "no such file"),
        (["."], "is a directory"),
        (["plain.so"], "chmod"),
        (["ok.so", "./ok.so X"], "named twice"),
        ([""], "must be the path"),
        (["ok.so 'x"], "not closed"),
    ):
        with pytest.raises((EngineError, ConfigError), match=reason):
            find_modules(texts, tmp_path)
    with pytest.raises(EngineError, match=r"cannot load a module: .*ok\.so"):
        identify(str(tmp_path / "ok.so"))


def test_cluster_toml_has_modules_only_if_there_are_any(tmp_path: Path) -> None:
    config, path = ClusterConfig(make_topology(shards=1, replicas=2)), tmp_path / "cluster.toml"
    assert "modules" not in render(config)
    path.write_text(render(replace(config, modules=("lib/a.so X 1",))))
    assert load(path).modules == ("lib/a.so X 1",)
    path.write_text(path.read_text().replace("X 1", "'X"))
    with pytest.raises(ConfigError, match=r"cluster\.toml:\d+: modules: .*not closed"):
        load(path)


def test_manifest_has_modules_only_if_there_are_any() -> None:
    plain = Snapshot("c", "0001", ("0-16383",), 1, 1, 0, 0, "0" * 40, "Valkey 9.1.2", 1, "0" * 64, 0)
    assert b"modules" not in plain.encode() and decode(plain.encode()) == plain
    with_modules = replace(plain, modules=(("ReJSON", 20803), ("bf", 1)))
    assert decode(with_modules.encode()) == with_modules
    with pytest.raises(SnapshotInvalid, match="'modules' are not"):
        decode(replace(plain, modules=(("bf", "1"),)).encode())


@needs_modules
def test_trial_identifies_modules_at_any_path(tmp_path: Path) -> None:
    odd = tmp_path / 'a "b" \\ ü' / "json.so"
    odd.parent.mkdir()
    shutil.copy(JSON, odd)
    found = identify(str(odd), f"{SEARCH} TIMEOUT 900", f"{BLOOM} ERROR_RATE 0.001")
    assert found == {"ReJSON": 20803, "search": 21005, "bf(ERROR_RATE 0.001)": 20802}


@needs_modules
def test_module_that_rejects_its_arguments_is_refused_with_its_own_words() -> None:
    with pytest.raises(EngineError, match="Invalid Configurations"):
        identify(f"{SEARCH} TIMEOUT soon")
