"""The key browser, the command line, the slow log and the proof's check for data, on stock Valkey servers."""

import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.proof_keys import PREFIX, with_checksum
from azimuth.cluster.service.console import command_line
from azimuth.cluster.service.console.command_line import CommandLine, Result
from azimuth.cluster.service.console.data_requests import slow_log
from azimuth.cluster.service.console.database import Login, LoginRequired, Refused, connection_line
from azimuth.cluster.service.console.key_browser import KeyIds, holds_user_keys, read_value, scan
from azimuth.cluster.service.console.sessions import Sessions
from azimuth.cluster.service.console.text import split_command
from azimuth.cluster.system.valkey.binary import find_engine
from tests.service.console.data_access import all_keys, all_pages, database_at, fake_launcher
from tests.service.console.samples import cluster
from tests.service.console.servers import answers
from tests.support.programs import free_port
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

READER = Login("reader", "secret")


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    port, directory = free_port(), tmp_path_factory.mktemp("valkey")
    options = ["--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", str(directory)]
    with subprocess.Popen([find_engine(None), *options], stdout=subprocess.DEVNULL) as server:
        try:
            with redis.Redis(port=port) as client:
                wait_until(lambda: answers(client), "the server answers")
                client.execute_command("ACL SETUSER", "reader", "on", ">secret", "~app:*", "+@read")
            yield port
        finally:
            server.kill()


@pytest.fixture
def client(port: int) -> Iterator[Any]:
    with redis.Redis(port=port) as client:
        client.flushall()
        yield client


# -- the key browser --


def test_scan_returns_every_matching_key_with_its_figures(port: int, client: Any) -> None:
    client.mset({f"user:{number}": "x" for number in range(1000)})
    client.set(with_checksum(f"{PREFIX}1"), 1)
    client.set(b"\xff*\n\\", "abc", ex=100)
    database = database_at(port)
    assert len({key["id"] for key in all_keys(database)}) == 1001
    assert len({key["id"] for key in all_keys(database, "user:9?")}) == 10
    assert all_keys(database, number=3) == []
    (key,) = all_keys(database, r"\xff\*\n\\")
    assert (key["name"]["text"], key["type"], key["length"]) == (r"\xff*\n\\", "string", 3)
    assert 0 < key["ttl_ms"] <= 100_000 and key["bytes"] > 0


def test_unavailable_shard_is_named_and_the_others_are_listed(port: int, client: Any) -> None:
    client.set("a", 1)
    page = scan(database_at(port, with_dead_shard=True), KeyIds(), 0, "", "", "")
    assert len(page["keys"]) == 1 and "shard 0000 are missing" in page["problems"][0]


def test_values_of_every_type_are_paged_completely(port: int, client: Any) -> None:
    items = [f"item {number}" for number in range(700)]
    client.set("string", "a" + "ü" * 20_000)
    client.rpush("list", *items)
    client.sadd("set", *items)
    client.hset("hash", mapping=dict.fromkeys(items, "v"))
    client.zadd("zset", {item: number for number, item in enumerate(items)})
    for number in range(1, 251):
        client.xadd("stream", {"a": number, "b": "x"}, id=f"7-{number}")
    rows = {}
    for key in client.keys("*"):
        pages = all_pages(database_at(port), key)
        assert len(pages) > 2, key
        rows[key.decode()] = [row for page in pages for row in page]
    assert "".join(text for (text,) in rows["string"]) == "a" + "ü" * 20_000
    assert rows["list"] == [[str(number), item] for number, item in enumerate(items)]
    assert rows["zset"] == [[str(number), item, str(number)] for number, item in enumerate(items)]
    assert {member for (member,) in rows["set"]} == set(dict(rows["hash"])) == set(items)
    assert rows["stream"] == [
        row for number in range(1, 251) for row in ([f"7-{number}", "a", str(number)], ["", "b", "x"])
    ]


def test_very_large_name_and_element_are_truncated(port: int, client: Any) -> None:
    name, ids = b"k" * 3_000_000, KeyIds()
    client.rpush(name, b"\xff" * 3_000_000, "small")
    (key,) = all_keys(database_at(port), ids=ids)
    page = read_value(database_at(port), 0, ids.key_of(key["id"]), "")
    assert len(str(key)) + len(str(page)) < 50_000
    assert (key["name"]["omitted"], page["rows"][0][1]["omitted"]) == (3_000_000 - 512, 3_000_000 - 4096)
    assert page["cursor"] == "1"


def test_user_gets_no_more_than_the_server_allows(port: int, client: Any) -> None:
    client.mset({"app:1": "mine", "other": "secret"})
    database = database_at(port, READER)
    assert {key["name"]["text"]: key["type"] for key in all_keys(database)} == {
        "app:1": "string",
        "other": None,
    }
    for request in (lambda: read_value(database, 0, b"other", ""), lambda: slow_log(database)):
        with pytest.raises(AzimuthError, match="NOPERM"):
            request()
    assert "NOPERM" in CommandLine().run(database, [b"SET", b"app:1", b"x"], "").output
    with pytest.raises(LoginRequired):
        all_keys(database_at(port, Login("reader", "wrong")))


def test_only_keys_of_the_proof_do_not_count_as_data(port: int, client: Any) -> None:
    client.set(with_checksum(f"{PREFIX}1"), 1, ex=100)
    assert not holds_user_keys(database_at(port), 60)
    with pytest.raises(AzimuthError, match="no primary"):
        holds_user_keys(database_at(port, with_dead_shard=True), 60)
    with pytest.raises(Refused):
        holds_user_keys(database_at(port, READER), 60)
    client.set(f"{PREFIX}mine", 1, ex=100)
    client.move(f"{PREFIX}mine", 9)
    assert holds_user_keys(database_at(port), 60)


# -- the command line --


@pytest.fixture
def run(port: int, client: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setattr(command_line, "WAIT_S", 1)
    line = CommandLine()
    yield lambda text: line.run(database_at(port), split_command(text), "")
    line.close()


def test_replies_look_as_in_redis_cli_and_state_is_kept(run: Any) -> None:
    assert run("select 2") == Result("OK", shard="0001", node="0001-001", prompt="[2]>")
    assert run("multi").prompt.endswith("(TX)>")
    assert [run(text).output for text in (r'rpush l "\xff" ü', "lrange l 0 -1", "get x")] == ["QUEUED"] * 3
    assert run("exec").output == '1) (integer) 2\n2) 1) "\\xff"\n   2) "ü"\n3) (nil)'
    assert run("quit").output == "OK"
    assert run("llen l").output == "(integer) 2"
    assert run("get l").is_error
    assert run("info cluster").output == "# Cluster\ncluster_enabled:0"


def test_command_of_a_lost_transaction_is_not_run_on_its_own(run: Any, client: Any) -> None:
    run("multi")
    client.client_kill_filter(_type="normal", skipme=True)
    for text in ("set a 1", "set b 1", "exec"):
        with pytest.raises(AzimuthError, match="connection was lost"):
            run(text)
    assert run("dbsize").output == "(integer) 0"


@pytest.mark.parametrize(
    "text",
    [
        "blpop a 0",
        pytest.param("BLMPOP 1e9 1 a LEFT", marks=pytest.mark.nightly),
        pytest.param("xread count 1 block 0 streams block $", marks=pytest.mark.nightly),
    ],
)
def test_blocking_command_times_out_in_the_server(run: Any, text: str) -> None:
    result = run(text)
    assert (result.output, result.notes) == ("(nil)", ["The timeout was lowered to 1 seconds."])


def test_subscription_ends_and_the_next_command_works(run: Any) -> None:
    result = run("subscribe a b")
    assert result.output.count('"subscribe"') == 2 and "Stopped listening" in result.notes[0]
    assert run("ping").output == "PONG"


def test_huge_reply_is_cut_off_and_the_next_command_works(run: Any, client: Any) -> None:
    client.set("string", "x" * 5_000_000)
    client.rpush("list", *range(20_000))
    assert run("get string").output.endswith('x" … 5,000,000 bytes in all')
    assert run("lrange list 0 -1").output.endswith("… 18,000 more not shown")
    assert len(run("mget " + "string " * 20).output) < 400_000
    assert run("ping").output == "PONG"


@pytest.mark.parametrize("text", ["auth a b", "HELLO 3 AUTH a b", "reset", "Client Reply off", "unsubscribe"])
def test_command_that_changes_the_login_or_the_protocol_is_refused(run: Any, text: str) -> None:
    with pytest.raises(ConfigError, match="is not available"):
        run(text)


def test_slow_log_quotes_arguments(port: int, client: Any) -> None:
    client.config_set("slowlog-log-slower-than", 0)
    client.set(b"a b", b"\xff")
    client.config_set("slowlog-log-slower-than", -1)
    assert r'SET "a b" "\xff"' in [entry["command"] for entry in slow_log(database_at(port))["entries"]]


def test_sessions_share_no_login() -> None:
    sessions = Sessions()
    sessions.get("shop", "a" * 32).login = READER
    assert sessions.get("shop", "a" * 32).login is READER
    assert sessions.get("shop", "b" * 32).login is sessions.get("other", "a" * 32).login is None
    with pytest.raises(ConfigError):
        sessions.get("shop", "None")


# -- the connection line --


def test_connection_line_names_a_serving_node_and_is_quoted() -> None:
    line = connection_line(fake_launcher(Path("/it's $HOME")), cluster(down=["az-a"]))
    assert shlex.split(line) == ["redis-cli", "-c", "-p", "7002", "--tls", "--cacert", "/it's $HOME/ca.crt"]
    assert connection_line(fake_launcher(), {**cluster(), "isolated": ["az-a"], "plain": True}) == (
        "redis-cli -p 7004"
    )
    assert connection_line(fake_launcher(), cluster(down=["az-a", "az-b", "az-c"])) == ""
