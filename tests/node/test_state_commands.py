"""After a transient error of MULTI, WATCH, SELECT and the like, no later command runs in the old state."""

import hiredis
import pytest

from azimuth.cluster.access.acl import Access, User
from azimuth.cluster.errors import Err
from azimuth.cluster.shard.replica_host import Serving
from tests.native.native_world import NativeWorld
from tests.support.node_world import Client, Member, World, text_code

pytestmark = pytest.mark.nightly

SECOND = 1_000_000
BUSY = b"-BUSY Valkey is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.\r\n"


class PlainWorld(World):
    plain = True


def started(kind: type[World] = World, access: str = "") -> tuple[World, Member, Member]:
    """Return a world, its primary and a follower. With `access`, the default user has these rules."""
    world = kind()
    primary = world.primary()
    world.converge()
    if access:
        primary.node.user_log.propose(Access(1, {"default": User("default", access)}))
        world.run(SECOND)
    return world, primary, next(member for member in world.members.values() if member is not primary)


def send(client: Client, *lines: str) -> None:
    client.replies.clear()
    client.connection.receive(b"".join(hiredis.pack_command(tuple(line.split())) for line in lines))


def replies(client: Client, count: int) -> list[object]:
    """Wait for `count` replies, and return them with each error replaced by its code."""
    client.world.run_until(lambda: len(client.replies) >= count)
    return [text_code(reply) or reply for reply in client.replies]


def pipeline(client: Client, *lines: str) -> list[object]:
    send(client, *lines)
    return replies(client, len(lines))


def unavailable_for_first_reply(client: Client, member: Member, *lines: str) -> list[object]:
    """Send a pipeline while the member's engine does not know the users, until the first reply arrives."""
    users = member.node.users
    tell, users.sync_engine = users.sync_engine, lambda: None
    users.forget_engine()
    member.node.clients.update_native_path()
    write = client.write

    def recover(data: bytes) -> None:
        users.sync_engine = tell
        write(data)

    client.write = recover
    send(client, *lines)
    return replies(client, len(lines))


@pytest.mark.parametrize("kind", [World, PlainWorld])
def test_transaction_stays_whole_while_permissions_are_unknown(kind: type[World]) -> None:
    world, primary, follower = started(kind, "~* +@all")
    for count, member in enumerate([primary, follower] if kind.plain else [primary], 1):
        client = world.client(member)
        client.call("GET", "n")
        # A follower's native path sends OK and QUEUED only with the reply to EXEC. PING is answered at once.
        first = ["PING"] if member is follower else []
        got = unavailable_for_first_reply(client, primary, *first, "MULTI", "INCR n", "EXEC")
        if kind.plain and member is primary:  # MULTI has used up the pipeline's one wait
            assert got == [b"OK", b"QUEUED", "LOADING"]
            got = pipeline(client, "MULTI", "INCR n", "EXEC")
        assert got[-3:] == [b"OK", b"QUEUED", [count]]


def test_discard_ends_the_transaction_while_permissions_are_unknown() -> None:
    world, primary, _ = started(access="~* +@all")
    client = world.client(primary)
    pipeline(client, "MULTI", "INCR n")
    assert unavailable_for_first_reply(client, primary, "DISCARD", "INCR n") == [b"OK", 1]


def test_refused_queued_command_aborts_the_transaction() -> None:
    world, primary, _ = started(access="~* +@all")
    client = world.client(primary)
    pipeline(client, "MULTI")
    got = unavailable_for_first_reply(client, primary, "ECHO x", "INCR n", "EXEC", "GET n")
    assert got == ["CLUSTERDOWN", b"QUEUED", "EXECABORT", None]


@pytest.mark.parametrize("where", ["sharded", "leader", "follower"])
def test_exec_returns_null_after_a_refused_watch(where: str) -> None:
    world, primary, follower = started(World if where == "sharded" else PlainWorld, "~* +@all")
    client = world.client(follower if where == "follower" else primary)
    client.call("GET", "n")
    got = unavailable_for_first_reply(client, primary, "WATCH n", "MULTI", "INCR n", "EXEC", "GET n")
    rest = "LOADING" if where == "leader" else None  # there, the later commands would have to wait too
    assert got == ["CLUSTERDOWN" if where == "sharded" else "LOADING", b"OK", b"QUEUED", rest, rest]
    assert pipeline(client, "MULTI", "INCR n", "EXEC")[-1] == [1]


@pytest.mark.parametrize(("repair", "result"), [("WATCH n", [1]), ("UNWATCH", [1]), ("WATCH {n}2", None)])
def test_refused_watch_can_be_repeated_or_cancelled(repair: str, result: object) -> None:
    world, primary, _ = started(access="~* +@all")
    client = world.client(primary)
    assert unavailable_for_first_reply(client, primary, "WATCH n") == ["CLUSTERDOWN"]
    assert pipeline(client, repair, "MULTI", "INCR n", "EXEC")[-1] == result


def test_exec_returns_null_after_watch_was_redirected() -> None:
    world, primary, follower = started()
    client = world.client(follower)
    assert pipeline(client, "WATCH n") == ["MOVED"]
    primary.node.transfer(follower.id)
    world.primary(but=primary.id)
    assert pipeline(client, "MULTI", "INCR n", "EXEC")[-1] is None


@pytest.mark.parametrize("watch", [[], ["WATCH b"]])
def test_redirected_watch_does_not_fail_a_transaction_on_other_keys(watch: list[str]) -> None:
    world = World(shards=2)
    client = world.client(world.primary())
    world.converge("0002")
    assert pipeline(client, "WATCH a") == ["MOVED"]
    assert pipeline(client, *watch, "MULTI", "INCR b", "EXEC")[-1] == [1]
    assert pipeline(client, "WATCH a", *watch, "MULTI", "INCR b", "EXEC")[-1] is None, "it is pipelined"


@pytest.mark.parametrize("kind", [World, NativeWorld])
def test_refused_watch_fails_the_next_transaction_after_any_delay(kind: type[World]) -> None:
    world, primary, _ = started(kind, access="~* +@all")
    client = world.client(primary)
    assert unavailable_for_first_reply(client, primary, "WATCH n") == ["CLUSTERDOWN"]
    for line in ("GET n", "SELECT 0", "SELECT 0", "GET n"):
        world.run(SECOND)
        pipeline(client, line)
    assert not client.session.needs_python
    assert [pipeline(client, "MULTI", "INCR n", "EXEC")[-1] for _ in range(2)] == [None, [1]]


def test_watch_at_the_old_leader_is_broken_when_the_clients_node_takes_over() -> None:
    world, primary, follower = started(PlainWorld)
    client = world.client(follower)
    pipeline(client, "WATCH a")
    world.client(primary).call("SET", "a", 1)
    follower.node.clients.forwarder.on_tick = lambda: None  # the commands arrive before the next tick
    primary.node.transfer(follower.id)
    world.run_until(lambda: follower.node.replica.serving is Serving.PRIMARY)
    assert pipeline(client, "WATCH b", "MULTI", "INCR n", "EXEC")[-1] is None


@pytest.mark.parametrize("where", ["leader", "follower"])
@pytest.mark.parametrize("command", ["SELECT 1", "READONLY", "CLIENT REPLY OFF", "CLIENT SETNAME x"])
def test_commands_behind_a_failed_state_change_are_refused(command: str, where: str) -> None:
    world, primary, follower = started(PlainWorld, "~* +@all")
    member = primary if where == "leader" else follower
    client = world.client(member)
    got = unavailable_for_first_reply(client, member, command, "INCR n")
    if "SETNAME" in command:  # no later command depends on the name
        assert got == ["LOADING", "LOADING"] and not client.closed
        assert pipeline(client, "INCR n") == [1]
    else:
        assert got == ["LOADING", "LOADING"] and client.closed
        assert world.client(primary).call("GET", "n") is None


@pytest.mark.parametrize("command", ["AUTH default x", "HELLO 3", "RESET", "QUIT", "SELECT 0"])
def test_state_change_that_times_out_before_the_engine_boots_closes_the_connection(command: str) -> None:
    world, primary, _ = started()
    client, clients = world.client(primary), primary.node.clients
    table, clients.table = clients.table, None
    send(client, command, "INCR n")
    world.run_until(lambda: bool(client.replies))
    clients.table = table
    assert replies(client, 2) == ["CLUSTERDOWN", "TRYAGAIN"] and client.closed


def test_select_takes_effect_when_the_leader_refuses_it() -> None:
    world, primary, follower = started(PlainWorld, "~* +@all")
    client = world.client(follower)
    client.call("GET", "n")
    assert unavailable_for_first_reply(client, primary, "SELECT 1", "INCR n") == [b"OK", 1]
    assert pipeline(world.client(primary), "GET n", "SELECT 1", "GET n") == [None, b"OK", b"1"]


@pytest.mark.parametrize("where", ["leader", "follower"])
def test_failed_exec_that_selects_refuses_the_commands_behind_it(where: str) -> None:
    world, primary, follower = started(PlainWorld, "~* +@all")
    client = world.client(primary if where == "leader" else follower)
    pipeline(client, "GET n", "MULTI", "SELECT 1")
    got = unavailable_for_first_reply(client, primary, "EXEC", "INCR n")
    assert text_code(client.replies[0]) and got[1] == "LOADING" and client.closed
    assert world.client(primary).call("GET", "n") is None


def test_commands_behind_exec_wait_for_its_state_change() -> None:
    world, primary, _ = started()
    client = world.client(primary)
    pipeline(client, "MULTI", "HELLO 3", "EXEC", "GET missing")
    assert client.raw.endswith(b"\r\n_\r\n"), "a null of RESP3"


def test_permanent_error_of_a_state_change_keeps_the_connection() -> None:
    world, primary, _ = started(PlainWorld, "~* +@all -client|reply")
    client = world.client(primary)
    got = pipeline(client, "SELECT 99", "CLIENT REPLY OFF", "MULTI", "SELECT 1", "NOSUCH", "EXEC", "INCR n")
    assert got == ["ERR", "NOPERM", b"OK", b"QUEUED", "ERR", "EXECABORT", 1] and not client.closed


def test_watch_refused_at_the_connection_limit_breaks_the_transaction() -> None:
    world, primary, _ = started()

    def refuse(*_: object) -> None:
        raise Err("max number of clients with a connection of their own to the engine reached")

    primary.node.clients.lanes.check_engine_links = refuse
    got = pipeline(world.client(primary), "WATCH n", "MULTI", "INCR n", "EXEC")
    assert got == ["ERR", b"OK", b"QUEUED", None]


def test_busy_is_not_cached_as_a_denied_permission() -> None:
    world, primary, _ = started(access="~* +@all")
    client = world.client(primary)
    primary.engine.busy_reply = BUSY
    assert pipeline(client, "ECHO x", "SELECT 0") == ["BUSY", b"OK"]
    primary.engine.busy_reply = b""
    assert pipeline(client, "ECHO x") == [b"x"]


def test_users_that_change_while_the_engine_is_busy_take_effect_afterwards() -> None:
    world, primary, _ = started(access="~* +@all")
    client = world.client(primary)
    assert pipeline(client, "ECHO x") == [b"x"]
    primary.engine.busy_reply = BUSY
    primary.node.user_log.propose(Access(2, {"default": User("default", "~* +@all -echo")}))
    world.run(SECOND)
    primary.engine.busy_reply = b""
    assert pipeline(client, "ECHO x", "INCR n") == ["NOPERM", 1]


def test_multi_takes_effect_before_the_engine_boots() -> None:
    world, primary, _ = started()
    client, clients = world.client(primary), primary.node.clients
    table, clients.table = clients.table, None
    send(client, "MULTI")
    world.run_until(lambda: bool(client.replies))
    clients.table = table
    assert pipeline(client, "INCR n", "EXEC") == [b"QUEUED", [1]]


def test_follower_needs_no_extra_permission_for_commands_that_it_answers_in_a_transaction() -> None:
    world, primary, follower = started(PlainWorld, "~* -@all +set +ping +watch +multi +exec")
    client = world.client(follower)
    assert pipeline(client, "MULTI", "SET k 1", "PING", "EXEC")[-1] == [b"OK", b"PONG"]
    pipeline(client, "WATCH k")
    pipeline(world.client(primary), "SET k 2")
    assert pipeline(client, "MULTI", "PING", "SET k 3", "EXEC")[-1] is None


@pytest.mark.parametrize("login", ["AUTH nobody secret", "HELLO 2 AUTH nobody secret"])
def test_login_that_gets_loading_inside_exec_refuses_the_commands_behind_it(login: str) -> None:
    world, primary, follower = started(PlainWorld, "~* +@all")
    client = world.client(follower)
    assert pipeline(client, "GET n", "MULTI", login) == [None, b"OK", b"QUEUED"]
    follower.node.replica.restart_engine()
    (reply,), after = pipeline(client, "EXEC", "INCR n")
    assert (text_code(reply), after, client.closed) == ("LOADING", "LOADING", True)
    assert world.client(primary).call("GET", "n") is None


def test_login_at_a_node_that_has_not_caught_up_gets_a_retryable_error() -> None:
    world, _, follower = started(access="~* +@all")
    assert pipeline(world.client(follower), "AUTH nobody secret") == ["WRONGPASS"]
    follower.node.replica.restart_engine()
    assert pipeline(world.client(follower), "AUTH nobody secret") == ["LOADING"]


@pytest.mark.parametrize(("rules", "expected"), [("~* +@all", b"OK"), ("~* +@all -select", "LOADING")])
def test_select_waits_for_a_followers_engine_only_if_the_users_own_rules_have_changed(rules, expected):
    world, primary, follower = started(PlainWorld, "~* +@all")
    client = world.client(follower)
    follower.node.users.sync_engine = lambda: None
    users = {"default": User("default", rules), "other": User("other", "+get")}
    primary.node.user_log.propose(Access(2, users))
    world.run_until(lambda: follower.node.users.access.version == 2)
    assert pipeline(client, "SELECT 1") == [expected]
