"""With an outdated cluster.toml, a command acts on the real cluster or says how to update the file."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from azimuth import __version__
from azimuth.cli.commands import cli
from azimuth.cli.supervised import current_layout
from azimuth.cluster.backups.commands import daily
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.operations import keys
from azimuth.cluster.errors import AzimuthError, ConfigError, UnsupportedRelease
from azimuth.cluster.operations.layout import _updated_shard
from azimuth.cluster.operations.unfinished import ROTATION
from azimuth.cluster.runtime.admin import AdminService
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.service.operations import WORK
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.members import FIRST_VERSION, members_of
from azimuth.cluster.shard.routing.slot_ownership import Reservation, SlotRecord
from azimuth.cluster.system.config import ClusterConfig, save
from azimuth.cluster.system.security.master_keys import provider_of
from tests.support.topologies import make_topology

ONE_SHARD = make_topology(shards=1, replicas=2)
ADDED = replace(make_topology(shards=2, replicas=2).shards[1], slots=())
REAL = replace(ONE_SHARD, shards=(*ONE_SHARD.shards, ADDED))


class FakeNodes:
    """The nodes of `REAL`, which answer at their addresses, and a directory with a copy of cluster.toml."""

    def __init__(self, directory) -> None:
        self.directory = directory
        self.running = list(REAL.nodes)
        self.shards = REAL.shards
        self.reservation = None
        self.providers = {}
        self.master_key = ""
        self.accepts_new_key = False
        self.version = __version__

    def write_copy(self, topology=REAL, encryption="") -> None:
        save(ClusterConfig(topology, encryption=encryption), self.directory / "cluster.toml")

    def encrypt(self, provider: str) -> None:
        self.providers = {node.id: provider for node in REAL.nodes}

    def ask_each(self, admin, requests, *_):
        running = {f"{node.host}:{node.peer_port}": node.id for node in self.running}
        reached = {node: running.get(admin.addresses[node]) for node in requests}
        return {node: self.reply(it, requests[node]) for node, it in reached.items() if it}

    def reply(self, node, request):
        if isinstance(request, admin_pb2.KeysRequest):
            if request.provider and self.accepts_new_key:
                self.providers[node] = request.provider
            return admin_pb2.KeysReply(provider=self.providers.get(node), master_key=self.master_key)
        if isinstance(request, admin_pb2.StatusRequest):
            return admin_pb2.StatusReply(
                cluster_id=REAL.cluster_id, node=node, serving="replica", version=self.version
            )
        if isinstance(request, admin_pb2.SlotsRequest):
            return admin_pb2.SlotsReply(record=SlotRecord(reservation=self.reservation).encode())
        members = [members_of(shard.nodes).encode() for shard in REAL.shards]
        record = admin_pb2.IntroduceRequest(shard=ADDED.id, version=FIRST_VERSION, members=members[1])
        records = [record] if ADDED in self.shards else []
        return admin_pb2.LayoutReply(
            cluster_id=REAL.cluster_id, records=records, node=node, members=members[: len(self.shards)]
        )

    def run(self, *words: str) -> ClusterConfig:
        done = CliRunner().invoke(cli, [*words, "--dir", str(self.directory)], catch_exceptions=False)
        assert done.exit_code == 0, done.output
        return Launcher(self.directory).config


@pytest.fixture
def nodes(tmp_path, monkeypatch) -> FakeNodes:
    fake = FakeNodes(tmp_path)
    monkeypatch.setattr(AdminClient, "call_each", lambda admin, *rest: fake.ask_each(admin, *rest))
    return fake


def moved(nodes):
    return [replace(node, host="127.0.0.9") for node in nodes]


def test_copy_of_an_unsupervised_cluster_learns_of_a_shard(nodes) -> None:
    nodes.write_copy(ONE_SHARD)
    assert nodes.run("node", "sync").topology == REAL


def test_sync_replaces_the_addresses_of_nodes_that_never_joined(nodes) -> None:
    nodes.running[-1:] = moved(ADDED.nodes[:2])
    nodes.write_copy(REAL.with_nodes(ADDED.id, moved(ADDED.nodes)))
    assert nodes.run("node", "sync").topology == REAL


def test_planned_node_is_replaced_by_the_member_that_has_got_its_id() -> None:
    (shard,) = ONE_SHARD.shards
    planned = replace(shard.nodes[2], az=shard.nodes[1].az, journal_only=True, joining=True)
    record = MembersRecord(shard.id, FIRST_VERSION + 1, members_of(shard.nodes).encode())
    assert _updated_shard(replace(shard, nodes=(*shard.nodes[:2], planned)), record) == shard


def test_sync_corrects_exchanged_addresses(nodes) -> None:
    first, second, third = ONE_SHARD.nodes
    exchanged = [
        replace(it, port=to.port, peer_port=to.peer_port) for it, to in ((first, second), (second, first))
    ]
    nodes.write_copy(REAL.with_nodes("0001", [*exchanged, third]))
    assert nodes.run("node", "sync").topology == REAL


def test_sync_keeps_the_edited_addresses_of_stopped_nodes(nodes) -> None:
    nodes.running = ONE_SHARD.nodes
    edited = REAL.with_nodes(ADDED.id, moved(ADDED.nodes))
    nodes.write_copy(edited)
    assert nodes.run("node", "sync").topology == edited


def test_command_is_refused_if_another_cluster_has_the_addresses(nodes) -> None:
    nodes.write_copy(replace(REAL, cluster_id="earlier"))
    with pytest.raises(ConfigError, match=r"of cluster earlier: copy cluster\.toml"):
        nodes.run("node", "sync")


def test_stopped_cluster_may_share_its_ports_only_with_nodes_that_check_the_recipient(nodes) -> None:
    nodes.write_copy(replace(REAL, cluster_id="stopped"))
    (nodes.directory / "nodes" / "0001-001").mkdir(parents=True)
    with current_layout("parameters set", nodes.directory):
        nodes.version = "0.6.0"
    with (
        pytest.raises(UnsupportedRelease, match=r"older than 0\.7\.0, has the address .* of cluster stopped"),
        current_layout("parameters set", nodes.directory),
    ):
        pass


@pytest.mark.parametrize(("cluster_id", "node_id"), [("other", "0001-001"), (REAL.cluster_id, "0001-002")])
async def test_node_refuses_a_request_for_another_recipient(nodes, cluster_id, node_id) -> None:
    isolated = []
    node = SimpleNamespace(topology=REAL, node_id="0001-001", refresh=lambda: None)
    transport = SimpleNamespace(admits=lambda _: True)
    service = AdminService(SimpleNamespace(node=node, transport=transport, isolate=isolated.append))

    async def abort(code, details):
        raise ConfigError(details)

    async def isolate(cluster_id, node_id):
        nodes.write_copy(replace(REAL, cluster_id=cluster_id))
        metadata = Launcher(nodes.directory).admin()._metadata(node_id)
        context = SimpleNamespace(invocation_metadata=lambda: metadata, abort=abort)
        await service.Isolate(admin_pb2.IsolateRequest(), context)

    await isolate(REAL.cluster_id, "0001-001")
    with pytest.raises(ConfigError, match="node sync"):
        await isolate(cluster_id, node_id)
    assert len(isolated) == 1


@pytest.mark.parametrize("was_encrypted", [False, True])
def test_commands_refuse_an_outdated_master_key_until_the_copy_is_updated(
    nodes, tmp_path, was_encrypted
) -> None:
    old, new = f"file:{tmp_path}/old" * was_encrypted, f"file:{tmp_path}/new"
    nodes.write_copy(encryption=old)
    nodes.encrypt(new)
    nodes.providers["0001-001"] = old  # it was down during the change
    for command in ("snapshot create", "keys rotate", "shard add"):
        with pytest.raises(ConfigError, match="node sync"), current_layout(command, tmp_path):
            pytest.fail(f"{command} runs")
    assert nodes.run("node", "sync").encryption == new
    with current_layout("snapshot create", tmp_path):
        pass


def test_another_path_of_the_same_master_key_is_kept(nodes, tmp_path) -> None:
    own = f"file:{tmp_path}/own"
    provider_of(own).create()
    nodes.write_copy(encryption=own)
    nodes.encrypt(f"file:{tmp_path}/on-the-hosts")
    nodes.master_key = provider_of(own).current_master_key()
    assert nodes.run("node", "sync").encryption == own


def test_sync_does_not_revert_an_interrupted_rotation(nodes, tmp_path, monkeypatch) -> None:
    def interrupt(*_):
        raise AzimuthError("interrupted")

    old, new = f"file:{tmp_path}/old", f"file:{tmp_path}/new"
    nodes.write_copy(encryption=old)
    nodes.encrypt(old)
    monkeypatch.setattr("azimuth.cluster.control.operations.keys._check_snapshots", interrupt)
    with pytest.raises(AzimuthError, match="interrupted"):
        nodes.run("keys", "rotate", "--to", new)
    assert nodes.run("node", "sync").encryption == new


def add_shard_during(step: str, nodes, monkeypatch) -> None:
    """Hide the second shard until a `keys` command calls its function `step`, which then does nothing."""

    def add_shard(*_):
        nodes.shards = REAL.shards
        return []

    nodes.shards = ONE_SHARD.shards
    monkeypatch.setattr(keys, step, add_shard)


def test_rotation_stays_unfinished_if_a_shard_is_added_meanwhile(nodes, tmp_path, monkeypatch) -> None:
    old, new = f"file:{tmp_path}/old", f"file:{tmp_path}/new"
    nodes.write_copy(ONE_SHARD, encryption=old)
    nodes.encrypt(old)
    nodes.accepts_new_key = True
    add_shard_during("_check_snapshots", nodes, monkeypatch)
    with pytest.raises(AzimuthError, match="has added 0002-001, 0002-002, 0002-003 to the cluster"):
        nodes.run("keys", "rotate", "--to", new)
    assert ROTATION in Launcher(tmp_path).state().begun
    nodes.run("keys", "rotate", "--to", new)
    assert set(nodes.providers.values()) == {new} and ROTATION not in Launcher(tmp_path).state().begun


def test_encryption_fails_if_a_shard_is_added_meanwhile(nodes, tmp_path, monkeypatch) -> None:
    nodes.write_copy(ONE_SHARD)
    monkeypatch.setattr(Launcher, "supervised", lambda *_: [])
    add_shard_during("restart_each", nodes, monkeypatch)
    with pytest.raises(AzimuthError, match="has added 0002-001, 0002-002, 0002-003 to the cluster"):
        nodes.run("keys", "enable", "--key", f"file:{tmp_path}/new")


def test_rotation_stays_unfinished_while_another_directory_adds_a_shard(nodes, tmp_path, monkeypatch) -> None:
    old, new = f"file:{tmp_path}/old", f"file:{tmp_path}/new"
    monkeypatch.setattr(keys, "_check_snapshots", lambda *_: [])
    nodes.shards = ONE_SHARD.shards
    nodes.accepts_new_key = True
    nodes.reservation = Reservation(ADDED.id, members_of(ADDED.nodes).encode())
    nodes.write_copy(ONE_SHARD, encryption=old)
    nodes.encrypt(old)
    with pytest.raises(AzimuthError, match="shard 0002 is still being added"):
        nodes.run("keys", "rotate", "--to", new)
    assert ROTATION in Launcher(tmp_path).state().begun


def test_nodes_that_a_command_has_added_do_not_hide_a_change_of_the_master_key(nodes, tmp_path) -> None:
    old, new = f"file:{tmp_path}/old", f"file:{tmp_path}/new"
    nodes.shards = ONE_SHARD.shards
    nodes.write_copy(ONE_SHARD, encryption=old)
    nodes.encrypt(old)
    with pytest.raises(AzimuthError, match="changed while"), current_layout("shard add", tmp_path):
        nodes.providers |= {node.id: new for node in ONE_SHARD.nodes}
        nodes.shards = REAL.shards
        nodes.write_copy(encryption=old)


def test_sync_does_not_take_a_key_command_from_the_nodes(nodes, tmp_path) -> None:
    nodes.write_copy()
    nodes.encrypt(f"command:{tmp_path}/wrap")
    with pytest.raises(ConfigError, match="If you trust"):
        nodes.run("node", "sync")


def test_command_fails_if_the_master_key_changes_while_it_runs(nodes, tmp_path) -> None:
    nodes.write_copy()
    with pytest.raises(AzimuthError, match="changed while"), current_layout("snapshot create", tmp_path):
        nodes.encrypt(f"file:{tmp_path}/new")


def test_copy_of_the_key_file_from_before_a_rotation_is_refused(nodes, tmp_path) -> None:
    provider_of(provider := f"file:{tmp_path}/master.keys").create()
    nodes.write_copy(encryption=provider)
    nodes.encrypt(provider)
    nodes.master_key = "0123abcd"
    with pytest.raises(ConfigError, match="on this machine lacks"):
        nodes.run("keys", "rotate")


def test_daily_snapshot_uses_the_master_key_of_the_nodes(nodes, tmp_path, monkeypatch) -> None:
    used = []
    nodes.write_copy()
    nodes.encrypt(f"file:{tmp_path}/new")

    def create_set(*arguments):
        used.append(arguments[-2])
        raise AzimuthError("not stored")

    monkeypatch.setattr(daily, "NICE", 0)
    monkeypatch.setattr("azimuth.cluster.backups.commands.automatic.create_set", create_set)
    daily.main([f"{tmp_path}/cluster.toml", f"{tmp_path}/scratch", "0001-001", "00:00", "1", "", ""])
    assert used == [f"file:{tmp_path}/new"]


def test_job_of_the_service_uses_the_real_shards(nodes) -> None:
    seen = []
    nodes.write_copy(ONE_SHARD)
    work = WORK["snapshot"]._replace(do=lambda task: seen.append(task.launcher().topology))
    work.run(SimpleNamespace(launcher=lambda: Launcher(nodes.directory), on_progress=lambda _: None))
    assert seen == [REAL]


def test_sync_drops_a_joining_node_whose_address_another_directory_has_used(nodes) -> None:
    joining = replace(ADDED.nodes[0], id="0001-004", shard="0001", joining=True)
    nodes.write_copy(ONE_SHARD.with_nodes("0001", [*ONE_SHARD.nodes, joining]))
    assert nodes.run("node", "sync").topology == REAL


def test_sync_drops_a_half_added_shard_whose_address_another_directory_has_used(nodes) -> None:
    planned = tuple(replace(it, id=it.id.replace("0002", "0003"), shard="0003") for it in ADDED.nodes)
    nodes.write_copy(replace(REAL, shards=(*ONE_SHARD.shards, replace(ADDED, id="0003", nodes=planned))))
    assert nodes.run("node", "sync").topology == REAL
