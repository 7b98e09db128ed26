"""A plain cluster and stock Sentinels give the same replies and events, and Predis, phpredis and node-redis
work with both."""

import re
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import redis

from azimuth.cluster.control.slowness import slowness
from tests.clients import matrix
from tests.clients.sentinel_setups import NAME, AzimuthSetup, StockSetup, azimuth_setup, stock_setup
from tests.clients.sentinel_writers import Writer, php_command, writer
from tests.e2e.raw import Connection, code
from tests.support.running_cluster import NO_RETRY
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]

SETUPS = {"azimuth": azimuth_setup, "stock": stock_setup}
PHP_LIBRARIES = ("predis", "phpredis")
TIMEOUT_S = 2 * slowness()
PASSWORD = "a-password-of-some-length"
MANUAL = matrix.HERE.parents[1] / "docs" / "use" / "plain.md"


@pytest.fixture(scope="module")
def php() -> list[str]:
    if (command := php_command()) is None:
        pytest.skip("needs PHP (Debian: apt-get install php-cli php-predis php-redis)")
    return command


@pytest.fixture(scope="module")
def node_redis(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    modules = matrix.installed_node_scripts("node_redis", tmp_path_factory.mktemp("node"))
    if modules is None:
        pytest.skip("needs node and npm (Debian: apt-get install nodejs npm)")
    return ["node", str(modules / "sentinel_writer.js")]


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def wait_for_writes(writers: list[Writer]) -> None:
    for one in writers:
        one.wait_for_writes()


@pytest.mark.parametrize(
    ("kind", "fault"),
    [
        ("stock", "kill"),
        ("stock", "pause"),
        ("azimuth", "kill"),
        ("azimuth", "isolate"),
        pytest.param("azimuth", "pause", marks=pytest.mark.feature("use/plain")),
    ],
)
def test_clients_read_and_write_before_and_after_the_leader_is_lost(
    php: list[str], node_redis: list[str], tmp_path: Path, stack: ExitStack, kind: str, fault: str
) -> None:
    setup = stack.enter_context(SETUPS[kind]())
    leader_first, leader_last = setup.sentinels, setup.sentinels[::-1]
    # Without these, node-redis waits forever for a Sentinel that hangs.
    timeouts = {"pingInterval": TIMEOUT_S * 250, "socket": {"socketTimeout": TIMEOUT_S * 1000}}
    programs = [
        ("node-redis", node_redis, leader_last, {}),
        ("node-redis-with-timeouts", node_redis, leader_first, {"sentinelClientOptions": timeouts}),
        *((name, php, leader_last, {"library": name, "timeout": TIMEOUT_S}) for name in PHP_LIBRARIES),
    ]
    if kind == "azimuth":  # a stock Sentinel offers the hung primary as a replica
        programs.append(("node-redis-with-replicas", node_redis, leader_last, {"replicaPoolSize": 1}))
    writers = [stack.enter_context(writer(*program, tmp_path)) for program in programs]
    wait_for_writes(writers)

    getattr(setup, fault)(0)
    wait_for_writes(writers)
    if kind == "azimuth":  # stock replicas may lack acknowledged writes
        acknowledged = {one.name: one.acknowledged for one in writers}
        with redis.Redis(*setup.servers[1], retry=NO_RETRY) as client:
            for key, numbers in acknowledged.items():
                assert numbers <= set(map(int, client.lrange(key, 0, -1))), key


@pytest.mark.parametrize("host", [0, 1], ids=["leader", "follower"])
def test_clients_skip_a_node_that_is_cut_off(
    php: list[str], node_redis: list[str], tmp_path: Path, stack: ExitStack, host: int
) -> None:
    setup = stack.enter_context(azimuth_setup())
    setup.isolate(host)
    with closing(Connection(setup.servers[host])) as probe:
        wait_until(lambda: code(probe.call("PING")) == "LOADING", "the node knows that it cannot serve")
        assert code(probe.call("HELLO", 3)) == "LOADING", "Lettuce skips a Sentinel only if this fails"
    sentinels = [setup.sentinels[host], setup.sentinels[2]]
    programs = [
        ("node-redis", node_redis, sentinels, {}),
        *((name, php, sentinels, {"library": name, "timeout": TIMEOUT_S}) for name in PHP_LIBRARIES),
    ]
    wait_for_writes([stack.enter_context(writer(*program, tmp_path)) for program in programs])


def test_documented_permissions_admit_clients_that_do_not_log_in_to_sentinels(
    php: list[str], node_redis: list[str], tmp_path: Path, stack: ExitStack
) -> None:
    setup = stack.enter_context(azimuth_setup(tls=True))
    authority = setup.cluster.launcher.directory / "tls" / "ca.crt"
    setup.create_user("app", "~* +@read +@write +role", PASSWORD)
    setup.create_user("default", re.findall(r'default --no-password --access "(.*)"', MANUAL.read_text())[0])

    with redis.Redis(*setup.sentinels[1], ssl=True, ssl_ca_certs=str(authority), protocol=2) as anonymous:
        assert anonymous.client_setname("app"), "go-redis sends its name to Sentinels too"
        with pytest.raises(redis.exceptions.NoPermissionError):
            anonymous.get("predis")
        subscription = stack.enter_context(anonymous.pubsub())
        subscription.subscribe("+switch-master", "+replica-reconf-done")  # as go-redis does
        assert [subscription.parse_response()[0] for _ in range(2)] == [b"subscribe"] * 2

    login, tls = (
        {"username": "app", "password": PASSWORD},
        {"socket": {"tls": True, "ca": authority.read_text()}},
    )
    php_with_ca, php_options = php_command("-d", f"openssl.cafile={authority}"), login | {"scheme": "tls"}
    sentinels = setup.sentinels[::-1]
    programs = [
        (
            "node-redis",
            node_redis,
            sentinels,
            {"sentinelClientOptions": tls, "nodeClientOptions": tls | login},
        ),
        *(
            (name, php_with_ca, sentinels, php_options | {"library": name, "timeout": TIMEOUT_S})
            for name in PHP_LIBRARIES
        ),
    ]
    writers = [stack.enter_context(writer(*program, tmp_path)) for program in programs]
    wait_for_writes(writers)
    setup.pause(0)
    wait_for_writes(writers)


# -- replies and events --------------------------------------------------------------------------------------

# The fields that depend on the setup's settings or history.
VARIABLE_FIELDS = {"down-after-milliseconds", "config-epoch"}
CHANNELS = ("+switch-master", "+slave", "+sdown", "-sdown")


def neutral(reply: object, setup: AzimuthSetup | StockSetup) -> object:
    """Return a reply as text, with host numbers instead of ports, and without IDs."""
    if isinstance(reply, list):
        return [neutral(element, setup) for element in reply]
    if isinstance(reply, dict):
        return {neutral(key, setup): neutral(value, setup) for key, value in reply.items()}
    if not isinstance(reply, bytes | Exception):
        return reply
    hosts = {str(port): f"host{at % 3}" for at, (_, port) in enumerate(setup.servers + setup.sentinels)}
    text = re.sub(r"\b[0-9a-f]{40}\b", "ID", reply.decode() if isinstance(reply, bytes) else f"-{reply}")
    return re.sub(r"\b\d{4,5}\b", lambda number: hosts.get(number[0], number[0]), text)


def descriptions(reply: object) -> list[dict[str, str]]:
    """Return the fields of each instance in a list of either protocol, ordered by port."""
    entries = [one if isinstance(one, dict) else dict(zip(one[::2], one[1::2], strict=True)) for one in reply]
    return sorted(entries, key=lambda entry: entry["port"])


def events_until_the_old_leader_is_down(setup: AzimuthSetup | StockSetup) -> set[str]:
    """Kill the leader's host, and return the events that another Sentinel publishes about it and the
    replicas. The new leader's host is called `new`, and the third one `other`."""
    events = set()
    with closing(Connection(setup.sentinels[1])) as subscriber:
        for channel in CHANNELS:
            subscriber.call("SUBSCRIBE", channel)
        setup.kill(0)
        while not all(
            any(event.startswith(start) for event in events)
            for start in ("+sdown slave 127.0.0.1:host0", "+sdown sentinel ID 127.0.0.1 host0")
        ):
            events.add(" ".join(neutral(subscriber.read(), setup)[1:]))
    (new,) = [event.split()[-1] for event in events if event.startswith("+switch-master")]
    # `@` is followed by the current master, and a dead Sentinel may be noticed before or after the switch.
    events = {event.partition(" @")[0] if "sentinel" in event else event for event in events}
    return {re.sub("host[12]", "other", event.replace(new, "new")) for event in events}


def test_replies_and_events_equal_those_of_a_stock_sentinel(stack: ExitStack) -> None:
    ours, stock = stack.enter_context(azimuth_setup()), stack.enter_context(stock_setup())

    def ask(protocol: int, *words: str) -> Iterator[object]:
        for setup in (ours, stock):
            with closing(Connection(setup.sentinels[1])) as connection:
                connection.call("HELLO", protocol)
                yield neutral(connection.call("SENTINEL", *words), setup)

    for protocol in (2, 3):
        for subcommand in ("GET-MASTER-ADDR-BY-NAME", "CKQUORUM"):
            our_reply, stock_reply = ask(protocol, subcommand, NAME)
            assert our_reply == stock_reply
        for subcommand in ("GET-MASTER-ADDR-BY-NAME", "MASTER", "REPLICAS", "SLAVES", "SENTINELS"):
            our_reply, stock_reply = ask(protocol, subcommand, "unknown")
            assert our_reply == stock_reply
        for words in (["MASTERS"], ["REPLICAS", NAME], ["SLAVES", NAME], ["SENTINELS", NAME]):
            for our_entry, stock_entry in zip(*map(descriptions, ask(protocol, *words)), strict=True):
                assert list(our_entry)[:5] == list(stock_entry)[:5], "Predis reads these by position"
                different = {name: value for name, value in our_entry.items() if stock_entry[name] != value}
                expected = {"flags": "slave,disconnected"} if words[0] == "SLAVES" else {}
                assert {name: different[name] for name in different.keys() - VARIABLE_FIELDS} == expected

    our_events, stock_events = map(events_until_the_old_leader_is_down, (ours, stock))
    assert our_events == {event for event in stock_events if not event.startswith("+sdown master")}
