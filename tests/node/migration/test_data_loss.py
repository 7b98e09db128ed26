"""A source that asks for a new full copy: the shard copies again, unless the source has lost its data."""

from dataclasses import replace

import pytest

from azimuth.cluster.migration.process.config import Address
from azimuth.cluster.migration.process.server_info import ServerInfo
from azimuth.cluster.migration.record import State
from tests.node.migration.sources import ID, OTHER_ID, FollowingWorld

pytestmark = pytest.mark.nightly

SECOND = 1_000_000


def server(keys, run_id="second", loaded=None, aof=0, branched_at=None, role="master", whole=True):
    """Return the state of a server from its reply to INFO."""
    lines = [f"role:{role}", f"run_id:{run_id}", f"aof_enabled:{aof}", f"db0:keys={keys},expires=0"]
    if loaded is not None:
        lines.append(f"rdb_last_load_keys_loaded:{loaded}")
    if branched_at is not None:
        lines += [f"master_replid2:{ID}", f"second_repl_offset:{branched_at + 1}"]
    state = ServerInfo(Address("old", 6379), "\r\n".join(lines)).state
    return state._replace(has_reloaded_writes=bool(aof) and whole)


def copy_again(state, replication_id=OTHER_ID, *, url=None):
    """Return a cluster that has followed a source of 1,000 keys, failed over, and been sent a new copy. With
    `url`, the operator has named that server before the copy."""
    world = FollowingWorld().follow()
    link = world.link()
    link.events.on_server_state(server(1, "first"))
    link.copy("old")
    world.run_until(lambda: link.acknowledged == 100)
    link.events.on_server_state(server(1000, "first"))
    world.run(SECOND // 5)
    world.fail_over()
    if url:
        assert world.ask("start", replace(world.definition, url=url)) == ""
    link = world.link()
    link.events.on_server_state(state)
    link.copy("new", replication_id=replication_id, offset=5_000)
    world.run(SECOND // 5)
    return world


@pytest.mark.parametrize(
    ("state", "cause"),
    [
        (server(1, loaded=0), "restarted without data"),
        (server(1000, loaded=0), "restarted without data"),
        (server(1000, loaded=10), "restarted with 10 of its 1,000 keys"),
        (server(1), "fell from 1,000 to 1"),
        (server(1, loaded=0, aof=1), "fell from 1,000 to 1"),
        (server(499, loaded=499, branched_at=50), "fell from 1,000 to 499"),
        (server(1, "first"), "fell from 1,000 to 1"),
        (server(1000, "first", loaded=1000, role="slave"), "primary that may have lost its data"),
        (server(1000, loaded=0, branched_at=99), "up to offset 99, and this shard has writes up to 100"),
        (server(1000, "first", branched_at=50, role="slave"), "gone back to older data"),
        (server(1000, loaded=1000), "nothing shows that it still has every write"),
        (server(999, loaded=0, aof=1), "nothing shows that it still has every write"),
        (server(1000, loaded=0, aof=1, whole=False), "nothing shows that it still has every write"),
    ],
)
def test_source_that_has_lost_its_data_and_taken_new_writes_does_not_erase_the_copy(state, cause):
    world = copy_again(state)
    assert world.status().state is State.STOPPED and cause in world.status().reason
    assert world.ask("promote", "first", SECOND, force=True) == ""
    assert world.call("KEYS", "*") == [b"old"]


@pytest.mark.parametrize(
    ("state", "replication_id"),
    [
        pytest.param(server(1, "first"), ID, id="keys deleted beyond the backlog"),
        pytest.param(server(1, loaded=0, branched_at=100), OTHER_ID, id="failover with all applied writes"),
        pytest.param(server(990, loaded=990, branched_at=100), OTHER_ID, id="restart from a current file"),
        pytest.param(server(1000, loaded=0, aof=1), OTHER_ID, id="restart from an append-only file"),
        pytest.param(server(1000, "first", loaded=0), OTHER_ID, id="new id after repl-backlog-ttl"),
        pytest.param(server(990, "first", role="slave"), ID, id="replica beyond its backlog"),
        pytest.param(server(990, "first", branched_at=100, role="slave"), OTHER_ID, id="replica's failover"),
    ],
)
def test_source_that_has_kept_its_data_is_copied_again(state, replication_id):
    world = copy_again(state, replication_id)
    assert world.status().state is State.FOLLOWING
    assert world.call("KEYS", "*") == [b"new"]


def test_older_history_is_copied_if_the_operator_names_its_server():
    world = copy_again(server(990, branched_at=50), url="redis://new:6379")
    assert world.call("KEYS", "*") == [b"new"]


@pytest.mark.parametrize(
    ("command", "expected"),
    [("PING", State.FOLLOWING), ("PUBLISH hello 1", State.FOLLOWING), ("SET k 2", State.STOPPED)],
)
def test_failover_that_has_lost_only_keepalives_and_messages_is_followed(command, expected):
    world = FollowingWorld().follow()
    link = world.link()
    link.copy("k")
    link.send("SET k 1")
    branched_at = link.offset
    link.send(command)
    world.run_until(lambda: link.acknowledged == link.offset)
    link.events.on_broken("closed")
    link = world.link()
    link.events.on_server_state(server(1, branched_at=branched_at))
    link.copy("k", replication_id=OTHER_ID, offset=5_000)
    world.run(SECOND // 5)
    assert world.status().state is expected


def test_replica_without_a_link_to_its_primary_is_reported_until_the_link_is_back():
    world = FollowingWorld().follow()
    link = world.link()
    link.copy("k")
    for status in ("down", "up"):
        info = f"role:slave\nmaster_host:main\nmaster_port:6379\nmaster_link_status:{status}\n"
        link.events.on_server_state(ServerInfo(Address("old", 6379), info).state)
        problem = world.status().sources[0].problem
        assert ("old:6379 is a replica whose link to main:6379 is down" in problem) == (status == "down")
