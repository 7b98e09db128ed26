"""The differential test's comparison reports the differences that are not listed as intended."""

import pytest

from tests.compat.comparison import (
    EQUAL,
    KILLS_LINK,
    ROUTER,
    SHARDS,
    DialogueComparison,
    compare_streams,
    is_refused_for_shards,
)
from tests.compat.conversations import Step
from tests.compat.servers import CLOSED, MALFORMED, SILENT

OK, QUEUED = b"+OK\r\n", b"+QUEUED\r\n"


def differing_command(commands: str, stock: list[bytes], node: list[bytes]) -> str | None:
    step = Step(0, [tuple(command.encode().split()) for command in commands.split("|")])
    difference = DialogueComparison([step], [stock], [node]).difference
    return None if difference is None else b" ".join(difference.command).decode()


@pytest.mark.parametrize(
    ("command", "stock", "node"),
    [
        ("GET k", b"$1\r\na\r\n", b"$1\r\nb\r\n"),
        ("LRANGE k 0 1", b"*2\r\n$1\r\na\r\n$1\r\nb\r\n", b"*2\r\n$1\r\nb\r\n$1\r\na\r\n"),
        ("SET k v", b"-NOAUTH Authentication required.\r\n", OK),
        ("SET k v", b"-NOPERM No permissions to access a key\r\n", OK),
        ("SET k v", b"-MOVED 1 127.0.0.1:1\r\n", OK),
        ("SET k v", OK, b"-ERR internal error\r\n"),
        *[("INFO", b"$1\r\na\r\n", node) for node in (CLOSED, SILENT, MALFORMED, b"-ERR no\r\n")],
    ],
)
def test_wrong_reply_is_a_difference(command: str, stock: bytes, node: bytes) -> None:
    assert differing_command(command, [stock], [node]) == command
    assert differing_command(command, [stock], [stock]) is None


def test_wrong_reply_inside_exec_is_attributed_to_its_command() -> None:
    stock, node = ([OK, QUEUED, QUEUED, b"*2\r\n:%d\r\n:%d\r\n" % (n, n)] for n in (1, 2))
    assert differing_command("MULTI|TTL k|INCR k|EXEC", stock, node) == "INCR k"


def test_exec_may_cross_slots_only_if_the_transaction_has_an_msetex() -> None:
    stock, node = [OK, QUEUED, b"*1\r\n:1\r\n"], [OK, QUEUED, b"-CROSSSLOT Keys\r\n"]
    assert differing_command("MULTI|MSETEX 1 a 1|EXEC", stock, node) is None
    assert differing_command("MULTI|MSETNX a 1|EXEC", stock, node) == "EXEC"


def test_missing_or_additional_reply_in_a_stream_is_a_difference() -> None:
    assert compare_streams(OK * 2, OK * 2) == EQUAL
    assert compare_streams(OK * 2, OK) == compare_streams(OK, OK * 2) == ""


@pytest.mark.parametrize("kills_link", [False, True])
def test_client_kill_may_count_one_less_only_if_valkey_has_killed_its_replication_link(
    kills_link: bool,
) -> None:
    step = Step(0, [(b"CLIENT", b"KILL", b"NOT-TYPE", b"NORMAL")])
    comparison = DialogueComparison(
        [step], [[b":2\r\n"]], [[b":1\r\n"]], conditions=[KILLS_LINK] * kills_link
    )
    assert (comparison.difference is None) == kills_link


def test_node_may_outlive_valkeys_connection_only_until_a_protocol_error() -> None:
    refused, error = b"-NOAUTH Authentication required.\r\n", b"-ERR Protocol error: too big\r\n"
    assert differing_command("GET a|GET b", [CLOSED, CLOSED], [refused, error]) is None
    assert differing_command("GET a|GET b", [CLOSED, CLOSED], [refused, refused]) == "GET a"


def test_limit_before_login_may_have_other_words_in_a_stream_but_must_end_it() -> None:
    theirs = b"-ERR Protocol error: unauthenticated bulk length\r\n"
    ours = b"-ERR Protocol error: invalid bulk length\r\n"
    assert compare_streams(theirs, ours) == "has other words"
    assert compare_streams(theirs, ours + OK) == compare_streams(theirs, OK) == ""


@pytest.mark.parametrize("name", [b"MGET", b"del"])
def test_router_may_not_refuse_a_command_that_it_must_split(name: bytes) -> None:
    command, error = (name, b"a", b"b"), b"-CROSSSLOT Keys\r\n"
    assert not is_refused_for_shards(command, error)
    assert is_refused_for_shards((b"SINTER", b"a", b"b"), error)
    step = Step(0, [command])
    assert DialogueComparison([step], [[b":0\r\n"]], [[error]], conditions=[ROUTER, SHARDS]).difference


@pytest.mark.parametrize(
    ("name", "conditions", "differs"),
    [(b"ECHO", [ROUTER], False), (b"ECHO", [], True), (b"GET", [ROUTER], True)],
)
def test_only_a_router_answers_its_own_commands_for_any_user(name, conditions, differs) -> None:
    replies = [[b"-NOPERM no\r\n"]], [[b"$1\r\na\r\n"]]
    comparison = DialogueComparison([Step(0, [(name, b"a")])], *replies, conditions=conditions)
    assert (comparison.difference is not None) == differs
