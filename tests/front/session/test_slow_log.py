"""Attribution of the engine's slow log entries to clients."""

from types import SimpleNamespace

import hiredis
import pytest

from azimuth.cluster.front.native.core import SlowCommand
from azimuth.cluster.front.protocol.resp import encode_array, encode_bulk, encode_integer, parse_all
from azimuth.cluster.front.session.slow_log import SlowClients, for_engine


def named(entries: list[list[object]], clients: SlowClients, log: bytes = b"slow") -> list[bytes]:
    return [command.name for command in clients.attributed(log, entries)]


def record(name: bytes, *words: bytes) -> SlowCommand:
    return SlowCommand(hiredis.pack_command(words), b"10.0.0.1:5", name)


def test_commands_match_although_the_engine_truncates_them() -> None:
    long, many, clients = b"x" * 200, [b"%d" % number for number in range(40)], SlowClients()
    clients.add([record(b"long", b"SET", b"k", long), record(b"many", *many), record(b"get", b"GET", b"k")])
    logged = (
        [b"SET", b"k", b"other"],
        [b"SET", b"k", long[:128] + b"... (72 more bytes)"],
        [*many[:31], b"... (9 more arguments)"],
        [b"GET"],
    )
    entries = [[number, 0, 9, args] for number, args in enumerate(logged)]
    assert named(entries, clients) == [b"", b"long", b"many", b""]


def test_equal_commands_of_several_clients_get_their_own_client_or_none() -> None:
    clients, words = SlowClients(), [b"HVALS", b"big"]
    entries = [[number, 0, 9, words] for number in (2, 1, 0)]
    clients.add([record(b"first", *words), record(b"second", *words)])
    assert named(entries[1:], clients) == [b"second", b"first"]
    clients.add([record(b"third", *words), record(b"fourth", *words)])
    assert named(entries, clients) == [b"", b"second", b"first"], "only one of the two was slow"


@pytest.mark.parametrize(("delay_ms", "names"), [(100, [b"", b"app"]), (1_000, [b"app", b""])])
def test_entry_that_lacks_its_record_takes_only_a_record_that_follows_at_once(delay_ms, names) -> None:
    clock = SimpleNamespace(ms=0)
    clients, words = SlowClients(wall_ms=lambda: clock.ms), [b"HVALS", b"big"]
    clients.end_read({b"slow": [[0, 0, 9, words]]})
    clock.ms = delay_ms
    clients.add([record(b"app", *words)])
    assert named([[1, 0, 9, words], [0, 0, 9, words]], clients) == names


def test_old_large_reply_does_not_get_the_client_of_a_later_command() -> None:
    clients, words = SlowClients(wall_ms=lambda: 60_000), [b"GET", b"big"]
    clients.add([record(b"app", *words)])
    assert named([[1, 60, 9, words], [0, 30, 9, words]], clients, b"large-reply") == [b"app", b""]


def test_large_commands_keep_their_client_and_an_unknown_client_has_an_address() -> None:
    value, members = b"\r\n" * 50_000, [b"%d" % number for number in range(30_000)]
    client, clients = SimpleNamespace(address="10.0.0.1:5", name=b"app"), SlowClients()
    clients.note([(client, hiredis.pack_command(one)) for one in (("SET", "k", value), ("SADD", *members))])
    logged = [b"SET", b"k", value[:128] + b"..."], [b"SADD", *members[:30], b"..."], [b"GET", b"other"]
    entries, reader = [[number, 0, 9, it, b"", b""] for number, it in enumerate(logged)], hiredis.Reader()
    reader.feed(clients.rewrite(_encode(entries), [b"SLOWLOG", b"GET"]))
    assert [entry[4] for entry in reader.gets()] == [b"10.0.0.1:5", b"10.0.0.1:5", b"?:0"]


def test_transaction_is_split_into_its_commands() -> None:
    raw = hiredis.pack_command(("GET", "a")) + hiredis.pack_command(("GET", "b"))
    assert list(parse_all(raw)) == [[b"GET", b"a"], [b"GET", b"b"]]


def test_the_nodes_own_commands_are_filtered_out() -> None:
    commands = (
        ["GET", "a"],
        ["ROLE"],
        ["CONFIG", "SET", "maxmemory", "1"],
        ["CLIENT", "ID"],
        ["ACL", "SETUSER", "x"],
    )
    entries = [
        [number, 0, 9, list(map(str.encode, words)), b"", b""] for number, words in enumerate(commands)
    ]
    reply = encode_array([_encode(entry) for entry in entries])

    def answer(*words: bytes) -> object:
        reader = hiredis.Reader()
        reader.feed(SlowClients().rewrite(reply, list(words)))
        answered = reader.gets()
        return [entry[0] for entry in answered] if isinstance(answered, list) else answered

    assert answer(b"SLOWLOG", b"GET") == answer(b"COMMANDLOG", b"GET", b"-1", b"slow") == [0, 2]
    assert answer(b"SLOWLOG", b"GET", b"1") == [0]
    assert answer(b"COMMANDLOG", b"LEN", b"slow") == 2


def test_engine_is_asked_for_all_entries_and_reports_invalid_counts() -> None:
    assert for_engine([b"SLOWLOG", b"GET", b"3"]) == hiredis.pack_command(("SLOWLOG", "GET", "-1"))
    assert for_engine([b"COMMANDLOG", b"LEN", b"slow"]) == hiredis.pack_command(
        ("COMMANDLOG", "GET", "-1", "slow")
    )
    assert for_engine([b"SLOWLOG", b"GET", b"-2"]) == hiredis.pack_command(("SLOWLOG", "GET", "-2"))


@pytest.mark.parametrize(
    ("own", "total", "recorded_ms", "suffices"),
    [(5, 40, 4_000, True), (6, 40, 4_000, False), (0, 40, 3_999, False), (6, 14, 3_999, True)],
)
def test_newest_entries_are_used_only_if_they_give_the_same_reply(own, total, recorded_ms, suffices) -> None:
    commands = [[b"ROLE"]] * own + [[b"GET", b"k"]] * (total - own)
    entries = [[total - place, 0, 9, words, b"", b""] for place, words in enumerate(commands)]
    clients, reference = (SlowClients(wall_ms=lambda: recorded_ms) for _ in range(2))
    for one in (clients, reference):
        one.add([record(b"app", b"GET", b"k")])
    args = [b"SLOWLOG", b"GET"]
    asked = clients.newest_count(args)
    expected = reference.rewrite(_encode(entries), args) if suffices else None
    assert clients.rewrite_newest(_encode(entries[:asked]), args, asked) == expected


def _encode(entry: object) -> bytes:
    if isinstance(entry, list):
        return encode_array([_encode(each) for each in entry])
    return encode_integer(entry) if isinstance(entry, int) else encode_bulk(bytes(entry))  # type: ignore[call-overload]
