"""Test that cluster.toml round-trips, and that every mistake gives one line with the file and the key."""

import os
import stat
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from azimuth.cluster.az.topology import NodeSpec, ShardSpec, Topology
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.raft.config import RaftConfig
from azimuth.cluster.shard.routing.slots import ranges_of
from azimuth.cluster.system.config import ClusterConfig, Limits, SnapshotSettings, load, render, save
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.types import SLOT_COUNT, Az, NodeId
from tests.support.topologies import make_topology

AZS = (Az("az-a"), Az("az-b"), Az("az-c"))


def usual(shards: int = 1, replicas: int = 2) -> ClusterConfig:
    return ClusterConfig(make_topology(name="t", cluster_id="c", shards=shards, replicas=replicas, azs=AZS))


# -- round trip -----------------------------------------------------------------------------------------

names = st.from_regex(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,20}", fullmatch=True)


@st.composite
def configs(draw: st.DrawFn) -> ClusterConfig:
    """Draw any valid configuration, with unusual names, hosts and numbers, and scattered slots."""
    azs = tuple(Az(az) for az in draw(st.lists(names, min_size=1, max_size=4, unique=True)))
    planned = make_topology(
        shards=draw(st.integers(1, 4)),
        replicas=draw(st.integers(0, 3)),
        azs=azs,
        host=draw(st.sampled_from(["127.0.0.1", "::1", "db-1.example"])),
        base_port=draw(st.integers(1, 50000)),
    )
    cut = draw(st.integers(1, 50))  # slots are assigned round-robin, in runs of `cut` * 50
    shards = tuple(
        ShardSpec(
            shard.id,
            tuple(ranges_of(s for s in range(SLOT_COUNT) if s // (cut * 50) % len(planned.shards) == place)),
            tuple(
                replace(node, journal_only=node.journal_only and draw(st.booleans())) for node in shard.nodes
            ),
        )
        for place, shard in enumerate(planned.shards)
    )
    election_min = draw(st.integers(100, 5000))
    lease = election_min * draw(st.integers(60, 83)) // 100
    return ClusterConfig(
        topology=Topology(draw(names), draw(names), azs, shards),
        raft=RaftConfig(
            election_timeout_min_ms=election_min,
            election_timeout_max_ms=election_min + draw(st.integers(1, 5000)),
            heartbeat_ms=draw(st.integers(1, lease - 11)),
            lease_ms=lease,
        ),
        read_mode=draw(st.sampled_from(["lease", "quorum"])),
        engine_path=draw(st.none() | st.text(min_size=1, max_size=20)),
        limits=Limits(
            draw(st.integers(1, 10**6)), draw(st.integers(0, 10**6)), draw(st.integers(1 << 20, 64 << 20))
        ),
        allow_unsafe_placement=draw(st.booleans()),
        snapshots=SnapshotSettings(
            f"{draw(st.integers(0, 23)):02}:{draw(st.integers(0, 59)):02}",
            draw(st.integers(0, 35)),
            draw(st.text(max_size=20)),
            draw(st.booleans()),
            draw(st.integers(64 << 10, 1 << 40)),
            draw(st.floats(0, 10)),
            draw(st.integers(1, 10**9)),
            draw(st.integers(1, 10**6)),
            draw(st.integers(0, 35)),
        ),
        plain=len(shards) == 1 and draw(st.booleans()),
    )


@pytest.mark.ci
@given(configs())
@settings(max_examples=25, deadline=None)
def test_configuration_round_trips(config: ClusterConfig) -> None:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "cluster.toml"
        save(config, path)
        assert load(path) == config


@pytest.mark.ci
def test_the_largest_cluster_fits(tmp_path: Path) -> None:
    config = usual(shards=500, replicas=5)
    save(config, tmp_path / "c.toml")
    assert load(tmp_path / "c.toml") == config


def test_saved_file_is_private_and_leaves_no_temporary_file(tmp_path: Path) -> None:
    path = tmp_path / "cluster.toml"
    save(usual(), path)
    save(usual(shards=2), path)
    assert os.listdir(tmp_path) == ["cluster.toml"]
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert len(load(path).topology.shards) == 2


def test_a_file_that_can_not_be_written_is_one_clear_error(tmp_path: Path) -> None:
    (tmp_path / "dir").mkdir()
    for path in (tmp_path / "missing" / "c.toml", tmp_path / "dir"):
        with pytest.raises(ConfigError, match=r"^.*: cannot be written: [a-z ]+$"):
            save(usual(), path)
    assert os.listdir(tmp_path) == ["dir"]


def test_optional_keys_have_defaults(tmp_path: Path) -> None:
    text = render(usual())
    head, _, shards = text.partition("[raft]")
    path = tmp_path / "c.toml"
    path.write_text(head + shards[shards.index("[[shards]]") :].replace("journal_only = false\n", ""))
    assert load(path) == usual()


def test_raft_config_prefers_the_first_node_and_delays_journal_only_nodes() -> None:
    config = usual(replicas=1)
    settings_of = [config.raft_config(NodeId(f"0001-00{n}")) for n in (1, 2, 3)]
    assert [raft.preferred for raft in settings_of] == [True, False, False]
    assert [raft.reluctant for raft in settings_of] == [False, False, True]


# -- mistakes -------------------------------------------------------------------------------------------

GOOD = render(usual())
MISTAKES = [
    ('name = "t"', 'name = "t"\nplain = 1', "5: plain: must be true or false, not 1"),
    (
        'name = "t"',
        'name = "t"\nplain = true\ndurability = "async"',
        '5: plain: cannot be used with durability = "async"; remove one of them',
    ),
    ('name = "t"\n', "", "1: name is missing; it must be a string"),
    ('name = "t"', "name = 5", "4: name: must be a string, not 5"),
    ('name = "t"', 'name = ""', "4: name: '' must be letters"),
    ('name = "t"', 'name = "t"\ncolour = "red"', "5: colour: is unknown here"),
    ('name = "t"', 'name = "t', "4: not TOML: Illegal character '\\n'"),
    ('name = "t"', 'name = "t"\nname = "u"', "5: not TOML: Cannot overwrite a value"),
    ('cluster_id = "c"', "cluster_id = 1979-05-27", "3: cluster_id: must be a string, not a time"),
    ('"az-b"', "7", "7: azs: must be a string, not 7"),
    ('"az-b"', '"az-a"', "5: azs: az-a is named twice"),
    ("[raft]", "[rafts]", "11: rafts: is unknown here"),
    (
        "[raft]",
        "[raft]\ntick_ms = 3",
        "12: tick_ms: is unknown here; there are election_timeout_ms, heartbeat_ms, lease_ms, read_mode",
    ),
    ("heartbeat_ms = 40", "heartbeat_ms = true", "16: heartbeat_ms: must be a whole number, not true"),
    ("heartbeat_ms = 40", "heartbeat_ms = 4.5", "16: heartbeat_ms: must be a whole number, not 4.5"),
    ("heartbeat_ms = 40", "heartbeat_ms = 0", "16: raft: heartbeat_ms must be positive"),
    ("lease_ms = 110", "lease_ms = 150", "17: raft: lease_ms must be 20 % below election_timeout_min_ms"),
    ("lease_ms = 110", "lease_ms = 45", "16: raft: heartbeat_ms + tick_ms must be below lease_ms"),
    ("    150,\n", "", "12: election_timeout_ms: must be two numbers, from and to"),
    ("    150,\n", "    400,\n", "11: raft: election_timeout_max_ms must be above"),
    (
        'read_mode = "lease"',
        'read_mode = "maybe"',
        "18: read_mode: 'maybe' is unknown; there are lease, quorum",
    ),
    ("sessions_max = 10000", "sessions_max = 0", "21: limits.sessions_max: must be positive"),
    (
        "sessions_max = 10000",
        "sessions = 1",
        "21: sessions: is unknown here; there are sessions_max, unavailable_wait_ms, command_bytes_max",
    ),
    (
        "unavailable_wait_ms = 1000",
        "unavailable_wait_ms = -1",
        "22: limits.unavailable_wait_ms: must not be negative",
    ),
    (
        "command_bytes_max = 8388608",
        "command_bytes_max = 100000000",
        "23: limits.command_bytes_max: must be between 1048576 and 67108864",
    ),
    ("retention_days = 0", "retention_days = 36", "27: snapshots.retention_days: must be between 0 and 35"),
    ('"03:00"', '"24:00"', "26: snapshots.daily_at: must be a time like \"03:00\", not '24:00'"),
    (
        "retention_days = 0",
        "retention = 1",
        "27: retention: is unknown here; there are daily_at, retention_days, store",
    ),
    ("enabled = true", "enabled = 1", "29: enabled: must be true or false, not 1"),
    (
        "log_bytes = 67108864",
        "log_bytes = 1000",
        "30: snapshots.log_bytes: must be between 65536 and 1099511627776",
    ),
    (
        "size_fraction = 1.0",
        "size_fraction = -0.5",
        "31: snapshots.size_fraction: must be between 0 and 10.0",
    ),
    ("size_fraction = 1.0", "size_fraction = nan", "31: snapshots.size_fraction: must be between 0 and 10.0"),
    ("size_fraction = 1.0", "size_fraction = true", "31: size_fraction: must be a number, not true"),
    ("age_s = 3600", "age_s = 0", "32: snapshots.age_s: must be positive"),
    ("rate_mb_s = 200", "rate_mb_s = 0", "33: snapshots.rate_mb_s: must be positive"),
    ("[limits]", "[engine]\npath = 3\n[limits]", "21: path: must be a string, not 3"),
    (
        "[limits]",
        "[engine]\nargs = []\n[limits]",
        "21: args: is unknown here; there are path, modules, allow_commands, parameters",
    ),
    ('"0-16383"', '"0-16384"', "38: slots: slot range 0-16384 is not within 0-16383 in ascending order"),
    ('"0-16383"', '"all"', "38: slots: 'all' is not a slot range; write 0-5460 or 42"),
    ('"0-16383"', '"0-9", "9-16383"', "35: shard 0001: slot 9 already belongs to shard 0001"),
    ('"0-16383"', '"1-16383"', "35: shards: slot 0 belongs to no shard"),
    ('"0001-002"', '"0001-001"', "50: node 0001-001: id is used twice"),
    ('az = "az-b"', 'az = "az-x"', "51: node 0001-002: az 'az-x' is not one of az-a, az-b, az-c"),
    (
        "port = 7002",
        "port = 7001",
        "53: node 0001-002: port 7001 on 127.0.0.1 is already used by node 0001-001",
    ),
    (
        "peer_port = 17003",
        "peer_port = 7001",
        "62: node 0001-003: peer_port 7001 on 127.0.0.1 is already used",
    ),
    ("port = 7002", "port = 70000", "53: node 0001-002: port 70000 is not between 1 and 65535"),
    ("port = 7002", 'port = "7002"', "53: port: must be a whole number, not '7002'"),
    (
        "port = 7002",
        "port = 7002\nzone = 1",
        "54: zone: is unknown here; there are id, az, host, port, peer_port, journal_only, joining",
    ),
    ("port = 7002\n", "", "49: port is missing; it must be a whole number"),
]


@pytest.mark.parametrize(("old", "new", "error"), MISTAKES, ids=[mistake[2][:50] for mistake in MISTAKES])
def test_a_mistake_is_one_line_with_file_line_and_key(tmp_path: Path, old: str, new: str, error: str) -> None:
    assert old in GOOD
    path = tmp_path / "cluster.toml"
    path.write_text(GOOD.replace(old, new, 1))
    expect(path, error)


def expect(path: Path, error: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load(path)
    assert str(caught.value).startswith(f"{path}:{error}"), caught.value
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"", "1: cluster_id is missing"),
        (b'cluster_id = "c"\nname = "t"\nazs = ["a"]\n', "1: shards: there must be 1 to 500, not 0"),
        (
            b'cluster_id = "c"\nname = "t"\nazs = ["a"]\nshards = 3\n',
            "4: shards: must be a list, not 3",
        ),
        (
            b'cluster_id = "c"\nname = "t"\nazs = ["a"]\nshards = []\n',
            "4: shards: there must be 1 to 500, not 0",
        ),
        (b'cluster_id = "c"\nname = "t"\nazs = ["a"]\nshards = [1]\n', "4: shards: must be a table, not 1"),
        (b'\xef\xbb\xbfname = "t"\n', "1: cluster_id is missing"),  # a byte order mark is ignored
        (b'name = "t"\n\xff = 1', "2: not UTF-8"),
        (b"\x00\x01\x02", "1: a NUL byte"),
        (b"x = " + b"[" * 100_000, "1: nested too deeply"),
        (b"# " + b"x" * (9 << 20), " larger than 8192 kB"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_other_files_are_refused_in_one_line(tmp_path: Path, data: bytes, error: str) -> None:
    path = tmp_path / "cluster.toml"
    path.write_bytes(data)
    expect(path, error)


def test_missing_file_or_directory_is_refused(tmp_path: Path) -> None:
    expect(tmp_path / "cluster.toml", " no such file or directory")
    expect(tmp_path, " is a directory")


@given(st.binary(max_size=200))
@settings(deadline=None)
def test_random_bytes_are_never_anything_but_a_config_error(data: bytes) -> None:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "c.toml"
        path.write_bytes(data)
        with pytest.raises(ConfigError):
            load(path)


@given(st.data())
@settings(max_examples=150, deadline=None)
def test_a_damaged_file_is_loaded_or_refused_in_one_line(data: st.DataObject) -> None:
    lines = GOOD.splitlines(keepends=True)
    place = data.draw(st.integers(0, len(lines) - 1))
    what = data.draw(st.sampled_from(["drop", "twice", "cut", "swap"]))
    match what:
        case "drop":
            del lines[place]
        case "twice":
            lines.insert(place, lines[place])
        case "cut":
            lines[place] = lines[place][: len(lines[place]) // 2] + "\n"
        case _:
            other = data.draw(st.integers(0, len(lines) - 1))
            lines[place], lines[other] = lines[other], lines[place]
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "c.toml"
        path.write_text("".join(lines))
        try:
            load(path)
        except ConfigError as error:
            assert "\n" not in str(error)
            assert str(error).startswith(f"{path}:")


def test_a_node_of_the_file_knows_its_shard(tmp_path: Path) -> None:
    save(usual(), tmp_path / "c.toml")
    node = load(tmp_path / "c.toml").topology.node(NodeId("0001-002"))
    assert isinstance(node, NodeSpec)
    assert node.shard == "0001"


def test_paths_expand_the_home_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    config = replace(usual(), tls="~/certs", snapshots=SnapshotSettings(store="$HOME/snapshots"))
    assert config.tls_in(tmp_path) == tmp_path / "home" / "certs"
    assert config.snapshots.store_in(tmp_path) == str(tmp_path / "home" / "snapshots")
    engine = tmp_path / "home" / "valkey-server"
    engine.parent.mkdir()
    engine.touch(0o755)
    assert find_engine("~/valkey-server") == engine
    assert replace(usual(), tls="tls").tls_in(tmp_path) == tmp_path / "tls"


def test_integer_is_accepted_for_a_float_setting(tmp_path: Path) -> None:
    save(usual(), tmp_path / "c.toml")
    text = (tmp_path / "c.toml").read_text().replace("size_fraction = 1.0", "size_fraction = 2")
    (tmp_path / "c.toml").write_text(text)
    assert load(tmp_path / "c.toml").snapshots.size_fraction == 2


def test_users_are_required_only_beyond_loopback() -> None:
    assert not usual().needs_users
    topology = usual().topology
    nodes = tuple(replace(node, host="db-1.example") for node in topology.shards[0].nodes)
    exposed = replace(topology, shards=(replace(topology.shards[0], nodes=nodes),))
    assert ClusterConfig(exposed, tls="tls").needs_users
    assert not ClusterConfig(exposed, allow_insecure_network=True).needs_users
