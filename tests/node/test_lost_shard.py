"""The history id, and what a shard takes from the other shards after it has lost all its disks."""

import asyncio
from copy import deepcopy
from dataclasses import replace

import pytest

from azimuth.cluster.access.acl import Access, User
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.node import admin
from azimuth.cluster.raft.messages import BootstrapPhase, EntryKind
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.members import members_of
from tests.node.forming_world import SECOND, FormingWorld
from tests.support.memory_storage import MemoryStorage

USERS = Access(3, {"app": User("app", "~* +@all", ("0" * 64,))})


@pytest.fixture
def world() -> FormingWorld:
    world = FormingWorld(shards=2)
    assert world.history_id() != world.history_id("0002")
    return world


def test_history_id_changes_only_with_the_loss_of_all_disks(world) -> None:
    first = world.history_id()
    world.restart()
    history = world.primary().node.history
    world.run_until(lambda: history.maybe_store({"functions": (1, 1)}, lambda: None))
    assert world.history_id() == first and history.version("functions") == (1, 1)
    world.lose_and_accept()
    assert world.history_id() != first


def test_lost_shard_admits_nobody_until_it_has_the_users_again(world) -> None:
    world.primary().node.user_log.propose(USERS)
    world.run_until(lambda: all(node.users.access == USERS for node in world.nodes("0002")))
    world.lose_and_accept()
    for node in world.nodes("0002"):
        world.crash(node.node_id)

    def has_users() -> bool:
        assert not any(node.users.first_user() for node in world.nodes())
        return all(node.users.is_known and node.users.access == USERS for node in world.nodes())

    world.run_until(has_users)


def test_lost_shard_forms_with_its_last_members_and_supersedes_their_record(world) -> None:
    *kept, removed = world.topology.shards[0].nodes
    record = MembersRecord("0001", 50_000, members_of(kept, 7).encode())
    for node in world.nodes("0002"):
        node.on_members_record(record)
    world.crash(removed.id)
    world.lose_and_accept()
    leader, witness = world.primary().node, world.nodes("0002")[0]
    world.run_until(lambda: dict(witness.roster.versions())["0001"] > record.version)
    world.run(SECOND)
    assert witness.roster.records()[0] == replace(record, version=1 << 48 | leader.raft.membership_index)
    assert leader.raft.last_index < 20, "the members are committed once"


def test_shard_without_logs_waits_although_no_other_shard_remembers_it(world) -> None:
    for name in world.members:
        world.crash(name)
    for name, member in world.members.items():
        member.storage = MemoryStorage()
        world.start(name)
    world.run(5 * SECOND)
    assert {member.node.bootstrap.phase for member in world.members.values()} == {BootstrapPhase.WAITING}


def test_first_start_is_ignored_by_a_shard_that_another_shard_remembers(world) -> None:
    world.restart(loses_disks=True)
    world.run(SECOND)
    world.request_first_start()
    world.run(SECOND)
    assert {node.bootstrap.phase for node in world.nodes()} == {BootstrapPhase.LOST}


@pytest.mark.parametrize("is_same_process", [True, False])
def test_first_start_reaches_only_the_process_that_the_command_has_seen(is_same_process) -> None:
    world = FormingWorld()
    world.primary()
    before = world.nodes()[0].settings.incarnation
    world.restart(loses_disks=True)
    node = world.nodes()[0]
    request = admin_pb2.FirstStartRequest(
        incarnation=node.settings.incarnation if is_same_process else before
    )
    asyncio.run(admin.NodeAdmin(node, None, asyncio.sleep).FirstStart(request))
    assert node.bootstrap.phase is (BootstrapPhase.EMPTY if is_same_process else BootstrapPhase.WAITING)


def test_no_change_of_users_gets_the_version_of_one_that_may_still_commit(world, monkeypatch) -> None:
    monkeypatch.setattr(admin, "CHANGE_TIMEOUT_S", 0)
    node = world.primary().node
    node.user_log.propose(replace(USERS, version=1))
    service, last_index = admin.NodeAdmin(node, None, asyncio.sleep), node.raft.last_index
    with pytest.raises(ConfigError, match="may still commit"):
        asyncio.run(service._change_access("acl apply", {"name": "open-access"}))
    assert node.raft.last_index == last_index
    world.run_until(lambda: node.user_log.is_settled)


def test_no_version_is_logged_between_the_pieces_of_an_upload(world) -> None:
    node = world.primary().node
    index = node.raft.propose(EntryKind.PIECE, b"piece")
    world.run_until(lambda: node.replica.stream.index >= index)
    last_index = node.raft.last_index
    assert not node.history.maybe_store({"functions": (1, 1)}, lambda: None)
    assert node.raft.last_index == last_index


def test_first_shard_on_older_disks_changes_users_only_after_it_has_the_newest(world) -> None:
    copies = {node.node_id: deepcopy(world.members[node.node_id].storage) for node in world.nodes()}
    world.primary().node.user_log.propose(USERS)
    world.run_until(lambda: all(node.users.access == USERS for node in world.nodes("0002")))
    for name in world.members:
        world.crash(name)
    world.run(SECOND)
    for name, storage in copies.items():
        world.members[name].storage = storage
        world.start(name)
    node = world.primary().node
    world.run(SECOND)
    assert "may have newer users" in node.user_log.why_no_change()
    for name in sorted(world.members.keys() - copies):
        world.start(name)
    world.run_until(lambda: not node.user_log.why_no_change())
    assert node.users.access == USERS
