"""Counting a program's commands from its bytes."""

import pytest

from azimuth.cluster.live.app.traffic import ERROR_KINDS_MAX
from azimuth.cluster.live.faults.silence import Silence
from tests.live.app.meters import PRIMARY, Meter, commands


def traffic_of(requests, replies, piece_bytes=1 << 20):
    meter = Meter()
    observer = meter.observe(PRIMARY, Silence())
    for data, receive in ((requests, observer.on_request_bytes), (replies, observer.on_reply_bytes)):
        for start in range(0, len(data), piece_bytes):
            receive(data[start : start + piece_bytes])
    observer.on_requests_ended()
    observer.on_closed()
    return meter.take()


CASES = {
    "a handshake": (
        commands("HELLO 3", "client setinfo a b", "CLUSTER SLOTS", "PING", "INFO"),
        b"%0\r\n-ERR no\r\n*0\r\n+PONG\r\n$0\r\n\r\n",
        {},
    ),
    "a pipeline": (
        commands("PING", "SET a 1", "GET a", "INCR b", "GET c", "GET d"),
        b"+PONG\r\n+OK\r\n$5\r\n-ERR \r\n-INDOUBT lost\r\n-MOVED 1 h:1\r\n",
        {"sent": 5, "answered": 2, "errors": 1, "unanswered": 1},
    ),
    "errors that libraries handle": (
        commands(
            "EVALSHA 0 0", "XGROUP CREATE s g $", "FCALL f 0", "FUNCTION LOAD x", "FT.CREATE i", "GET a"
        ),
        b"-NOSCRIPT No matching script.\r\n-BUSYGROUP Consumer Group name already exists\r\n"
        b"-ERR Function not found\r\n-ERR Library 'x' already exists\r\n-Index already exists\r\n"
        b"-NOPERM NOSCRIPT \r\n",
        {"sent": 6, "errors": 1},
    ),
    "a redirected transaction, and a refused one": (
        commands("MULTI", "SET a 1", "EXEC", "MULTI", "SET a 1", "EXEC"),
        b"+OK\r\n-MOVED 1 h:1\r\n-EXECABORT x\r\n+OK\r\n-NOPERM no\r\n-EXECABORT x\r\n",
        {"sent": 4, "errors": 2},
    ),
    "an inline command": (b"set a 1\r\n", b"+OK\r\n", {"sent": 1, "answered": 1}),
    "a discarded transaction": (
        commands("MULTI", "SET a 1", "DISCARD"),
        b"+OK\r\n+QUEUED\r\n+OK\r\n",
        {"sent": 1},
    ),
    "an invalidation before a reply": (
        commands("PING", "GET a"),
        b">2\r\n$10\r\ninvalidate\r\n_\r\n+PONG\r\n",
        {"sent": 1, "unanswered": 1},
    ),
    "a subscription": (
        commands("SUBSCRIBE a b", "PING"),
        b">3\r\n$9\r\nsubscribe\r\n$1\r\na\r\n:1\r\n>3\r\n$9\r\nsubscribe\r\n$1\r\nb\r\n:2\r\n+PONG\r\n",
        {"sent": 1, "answered": 1},
    ),
    "skipped replies": (commands("CLIENT REPLY SKIP", "SET a 1", "PING"), b"+PONG\r\n", {}),
    "a flush": (commands("FlushAll"), b"+OK\r\n", {"sent": 1, "answered": 1, "flushes": 1}),
    "a flush in a script": (
        commands("EVAL redis.call('FLUSHDB') 0", "EVAL redis.call('get','flushdb') 0"),
        b"_\r\n_\r\n",
        {"sent": 2, "answered": 2, "flushes": 1},
    ),
    "a cleanup of all keys": (
        commands("DEL mine {t0}mine", "UNLINK mine {t12}list3"),
        b":2\r\n:2\r\n",
        {"sent": 2, "answered": 2, "changes": 1},
    ),
    "a refused flush": (commands("FLUSHALL"), b"-NOPERM no\r\n", {"sent": 1, "errors": 1}),
    "bytes that are not RESP": (b"*1\r\n\xff\x00\r\nGET a\r\n", b"-ERR Protocol error\r\n", {}),
}


@pytest.mark.parametrize("piece_bytes", [1, 7, 1 << 20])
@pytest.mark.parametrize("name", CASES)
def test_only_data_commands_are_counted_however_the_bytes_are_split(name, piece_bytes):
    requests, replies, expected = CASES[name]
    traffic = traffic_of(requests, replies, piece_bytes)
    assert {event: traffic.count(event) for event in traffic.buckets} == expected


def test_the_number_of_error_codes_is_bounded():
    traffic = traffic_of(commands(*["EVAL x 0"] * 100), b"".join(b"-E%d x\r\n" % n for n in range(100)))
    assert len(traffic.error_codes) == ERROR_KINDS_MAX + 1
    assert traffic.error_codes.total() == 100


@pytest.mark.parametrize(
    ("lines", "replies", "event"),
    [
        (["EXPIRE {t0}list0 1"], b":1\r\n", "changes"),
        (["SET {t0}small3.1 x"], b"+OK\r\n", "changes"),
        (["RENAME {t1}bank {t1}old"], b"+OK\r\n", "changes"),
        (["RENAME {t1}new {t1}script0n"], b"+OK\r\n", "changes"),
        (["MULTI", "LPOP {t0}list0", "EXEC"], b"+OK\r\n+QUEUED\r\n*1\r\n_\r\n", "changes"),
        (["EVALSHA abc 1 {t0}set2"], b"-ERR after its write\r\n", "changes"),
        (["INCR {t0}counter1"], b"-INDOUBT x\r\n", "changes"),
        (["INCR {t0}counter1"], b"", "changes"),
        (["CLIENT REPLY OFF", "DEL {t0}list0"], b"", "changes"),
        (["EVAL redis.call('KEYS','*') 0"], b"_\r\n", "searches"),
        (["SCRIPT LOAD redis.call('scan',0)"], b"+abc\r\n", "searches"),
        (["EVALSHA abc 0 {t0}list0"], b"_\r\n", "searches"),
        (["EVAL redis.call('get',KEYS[1]) 1 b"], b"_\r\n", None),
        (["LRANGE {t0}list0 0 -1"], b"*0\r\n", None),
        (["SET mine {t0}list0"], b"+OK\r\n", None),
        (["SET {t1}session:7 x"], b"+OK\r\n", None),
        (["EXPIRE {t0}list0 1"], b"-MOVED 1 h:1\r\n", None),
    ],
)
def test_every_write_to_a_key_of_the_scenario_is_noticed(lines, replies, event):
    traffic = traffic_of(commands(*lines), replies)
    assert [each for each in ("flushes", "changes", "searches") if traffic.count(each)] == [event] * bool(
        event
    )


def test_commands_belong_to_the_shard_of_their_keys():
    requests = commands("GET c", "GET a", "GET b", "MULTI", "INCR c", "EXEC", "KEYS *")
    traffic = traffic_of(requests, b"_\r\n-MOVED 1 h:1\r\n_\r\n+OK\r\n+QUEUED\r\n*0\r\n*0\r\n")
    assert traffic.shards("answered") == {"0001": 2, "0002": 2}


OK, DOWN, CLOSE, REFUSE = b"+OK\r\n", b"-CLUSTERDOWN x\r\n", object(), object()


@pytest.mark.parametrize(
    ("events", "pause_ms"),
    [
        ({0: "GET b", 5: OK, 9000: "GET b", 9007: OK}, 7),
        ({0: "BLPOP b 0", 9000: OK}, 0),
        ({0: "GET b", 5: b"-WRONGTYPE x\r\n", 9000: "GET b", 9001: OK}, 5),
        ({0: "GET b", 100: DOWN, 200: "GET c", 201: OK, 300: "GET b", 400: OK}, 400),
        ({0: "GET b", 2000: CLOSE, 2500: "GET b", 2600: OK}, 2600),
        ({0: "BLPOP b 0", 5000: CLOSE, 5300: "BLPOP b 0", 9000: OK}, 300),
        ({0: "GET b", 1: OK, 50: CLOSE, 1000: REFUSE, 1400: "GET b", 1500: OK}, 500),
        ({0: "GET b", 7000: CLOSE}, 7000),
    ],
    ids=["idle", "blocked", "own error", "down", "timeout", "blocked again", "refused", "never answered"],
)
def test_longest_pause_is_the_time_in_which_the_program_waited_for_a_shard(events, pause_ms):
    meter = Meter()
    observer = meter.observe(PRIMARY, Silence())
    for meter.at_ms, event in events.items():
        if event is CLOSE:
            observer.on_closed()
            observer = meter.observe(PRIMARY, Silence())
        elif event is REFUSE:
            meter.add_refusal([PRIMARY.node])
        elif isinstance(event, str):
            observer.on_request_bytes(commands(event))
        else:
            observer.on_reply_bytes(event)
    assert meter.take().longest_pause_us == pause_ms * 1000


def test_idle_connection_that_a_node_closes_is_counted():
    meter = Meter()
    observer = meter.observe(PRIMARY, Silence())
    observer.on_request_bytes(commands("GET b"))
    observer.on_reply_bytes(OK)
    observer.on_closed()
    assert meter.count("disconnects") == 1
