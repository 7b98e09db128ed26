"""The link against a scripted source, which controls how the bytes are split and when they arrive."""

import asyncio
import random
import re
import socket
import threading
from contextlib import asynccontextmanager, closing, nullcontext

import hiredis
import pytest

from azimuth.cluster.front.protocol.resp import encode_bulk
from azimuth.cluster.migration.process import discovery as discovery_module
from azimuth.cluster.migration.process import link as link_module
from azimuth.cluster.migration.process import sentinel
from azimuth.cluster.migration.process.config import Address, SourceConfig, decode_config
from azimuth.cluster.migration.process.connection import SourceError, connect
from azimuth.cluster.migration.process.copy import CopyDecoder
from azimuth.cluster.migration.process.discovery import ALL_SLOTS, Discovery, parse_cluster_nodes, slots_text
from azimuth.cluster.migration.process.lineage import Lineage, TwoPrimaries
from azimuth.cluster.migration.process.link import LinkState, SourceLink
from azimuth.cluster.migration.process.server_info import ServerInfo
from azimuth.cluster.migration.process.survey import survey
from azimuth.cluster.migration.record import Position
from azimuth.cluster.rdb.encoding import crc64, encode_string
from azimuth.cluster.runtime.pb import admin_pb2

ID, MARK, STREAM = "a" * 40, b"0123456789" * 4, b"*1\r\n$4\r\nPING\r\n"
FULL = b"\n\n+FULLRESYNC %b 500\r\n\n" % ID.encode()


def rdb_file(keys):
    body = b"REDIS0009\xfe\0" + b"".join(b"\0" + encode_string(key) * 2 for key in keys) + b"\xff"
    return body + crc64(body).to_bytes(8, "little")


class ScriptedSource:
    """A server that answers PSYNC with `pieces`, and other commands from `replies`."""

    def __init__(self, pieces=(), **replies):
        self.pieces, self.replies = pieces, replies
        self.offset = 500
        self.commands = []
        self.writers = []

    async def serve(self, reader, writer):
        self.writers.append(writer)
        parser = hiredis.Reader(encoding="utf-8")
        while data := await reader.read(1000):
            parser.feed(data)
            while words := parser.gets():
                self.commands.append(words)
                if words[0] == "PSYNC":
                    self.stream = writer
                    for piece in self.pieces:
                        writer.write(piece)
                        await asyncio.sleep(0.001)
                elif words[:2] != ["REPLCONF", "ACK"]:
                    info = f"role:master\r\nmaster_replid:{ID}\r\nmaster_repl_offset:{self.offset}\r\n"
                    default = encode_bulk(info.encode()) if words[0] == "INFO" else b"+OK\r\n"
                    writer.write(self.replies.get(words[0], default))

    @property
    def acknowledged(self):
        return [int(words[2]) for words in self.commands if words[:2] == ["REPLCONF", "ACK"]]

    @asynccontextmanager
    async def listening(self):
        server = await asyncio.start_server(self.serve, "127.0.0.1", 0)
        try:
            yield Address(*server.sockets[0].getsockname())
        finally:
            server.close()
            for writer in self.writers:
                writer.close()


class Events:
    def __init__(self, written_offset=0):
        self.written_offset = written_offset
        self.names, self.keys, self.stream, self.reason = [], [], b"", ""
        self.server_states = []

    def wants(self, key):
        return key != b"foreign"

    def on_copy_started(self, replication_id, offset, total_bytes):
        self.names.append(("copy", replication_id, offset))

    def on_copy_commands(self, commands, read_bytes):
        self.keys += [command.key for command in commands]

    def on_copy_finished(self, libraries, database, **details):
        self.names.append("copied")

    def on_continued(self, replication_id):
        self.names.append(("continued", replication_id))

    def on_server_state(self, state):
        self.server_states.append(state)

    def on_stream(self, data):
        self.stream += data

    def on_broken(self, reason):
        self.reason = f"broken: {reason}"

    def on_failed(self, reason):
        self.reason = f"failed: {reason}"


@asynccontextmanager
async def linked(source, position=Position(), own_ids=(), others=()):  # noqa: B008  # a tuple
    async with source.listening() as address:
        events, discovery = (
            Events(position.offset),
            Discovery(SourceConfig(address, other_addresses=others, known_ids=(ID,)), own_ids),
        )
        link = SourceLink(
            discovery, ALL_SLOTS, position, events, LinkState(), lambda: CopyDecoder(events.wants, ())
        )
        try:
            yield link, events
        finally:
            link.close()


async def address_of_shard(discovery, slots=ALL_SLOTS, lineage=None):
    with closing(await discovery.open_shard(slots, lineage)) as server:
        return server.info.address


async def until(condition):
    while not condition():  # noqa: ASYNC110  # the test has a timeout
        await asyncio.sleep(0.002)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("diskless", [False, True])
async def test_copy_and_stream_are_separated_however_the_bytes_are_split(seed, diskless):
    file = rdb_file([b"a", b"foreign", MARK[:-1]])
    framed = b"$EOF:%b\r\n%b%b" % (MARK, file, MARK) if diskless else b"$%d\r\n%b" % (len(file), file)
    data = FULL + framed + STREAM
    cuts = sorted(random.Random(seed).sample(range(1, len(data)), 12 * seed))
    source = ScriptedSource([data[begin:end] for begin, end in zip([0, *cuts], [*cuts, None], strict=True)])
    async with linked(source) as (link, events):
        await until(lambda: events.reason or (events.stream == STREAM and source.acknowledged))
        assert (events.reason, events.names) == ("", [("copy", ID, 500), "copied"])
        assert events.keys == [b"a", MARK[:-1]]
        assert ["PSYNC", "?", "-1"] in source.commands
        assert set(source.acknowledged) == {0}, "nothing is committed yet"
        link.acknowledge(514)
        await until(lambda: 513 in source.acknowledged)


@pytest.mark.parametrize(("reply", "expected"), [(b"", ID), (b" " + b"b" * 40, "b" * 40)])
async def test_stream_continues_after_the_position(reply, expected):
    source = ScriptedSource([b"+CONTINUE%b\r\n%b" % (reply, STREAM)])
    async with linked(source, Position(ID, 486)) as (link, events):
        await until(lambda: events.stream)
        assert events.names == [("continued", expected)]
        assert ["PSYNC", ID, "487"] in source.commands
        source.offset, answers = 777, []
        link.ask_offset(lambda *answer: answers.append(answer))
        await until(lambda: answers)
        assert answers == [(ID, 777)]


async def test_key_count_is_reported_only_from_the_process_that_sends_the_stream():
    def info(run_id, keys):
        return encode_bulk(f"role:master\nmaster_replid:{ID}\nrun_id:{run_id}\ndb0:keys={keys}\n".encode())

    source, answers = ScriptedSource([b"+CONTINUE\r\n"], INFO=info("first", 10)), []
    async with linked(source, Position(ID, 500)) as (link, events):
        await until(lambda: events.names)
        for run_id, keys in (("first", 20), ("second", 1)):
            source.replies["INFO"] = info(run_id, keys)
            answers.clear()
            link.ask_offset(lambda *answer: answers.append(answer))
            await until(lambda: answers)
        assert {state.keys for state in events.server_states} == {10, 20}


async def test_key_count_is_reported_by_a_source_that_changes_its_id_for_its_first_replica():
    def info(replication_id, keys):
        return encode_bulk(f"role:master\nmaster_replid:{replication_id}\ndb0:keys={keys}\n".encode())

    file, answers = rdb_file([b"a"]), []
    source = ScriptedSource([FULL + b"$%d\r\n%b" % (len(file), file)], INFO=info("b" * 40, 1))
    async with linked(source) as (link, events):
        await until(lambda: "copied" in events.names)
        for replication_id, keys in ((ID, 1000), ("c" * 40, 2)):
            source.replies["INFO"] = info(replication_id, keys)
            answers.clear()
            link.ask_offset(lambda *answer: answers.append(answer))
            await until(lambda: answers)
        assert {state.keys for state in events.server_states} == {1, 1000}


async def test_slow_decoding_neither_blocks_the_event_loop_nor_times_out(monkeypatch):
    file, has_started, may_finish = rdb_file([b"slow"]), threading.Event(), threading.Event()

    def wants_slowly(self, key):
        has_started.set()
        return may_finish.wait(10)

    monkeypatch.setattr(Events, "wants", wants_slowly)
    monkeypatch.setattr(link_module, "KEEPALIVE_S", 0.001)
    async with linked(ScriptedSource([FULL + b"$%d\r\n%b" % (len(file), file)])) as (_, events):
        await until(has_started.is_set)
        with monkeypatch.context() as patch:
            patch.setattr(link_module, "SYNC_TIMEOUT_S", 0)
            for _ in range(10):
                await asyncio.sleep(0.002)
        may_finish.set()
        await until(lambda: events.reason or "copied" in events.names)
        assert (events.reason, events.keys) == ("", [b"slow"])


async def test_paused_link_delivers_nothing_and_keeps_acknowledging(monkeypatch):
    monkeypatch.setattr(link_module, "KEEPALIVE_S", 0.002)
    monkeypatch.setattr(link_module, "STREAM_TIMEOUT_S", 0.001)
    source = ScriptedSource([b"+CONTINUE\r\n" + STREAM])
    async with linked(source, Position(ID, 486)) as (link, events):
        link.pause()
        await until(lambda: len(source.acknowledged) > 10)
        assert (events.stream, events.reason) == (b"", "")
        link.resume()
        await until(lambda: events.stream)


async def test_silent_link_breaks_only_if_the_source_has_more(monkeypatch):
    monkeypatch.setattr(link_module, "KEEPALIVE_S", 0.002)
    source = ScriptedSource([b"+CONTINUE\r\n"])
    async with linked(source, Position(ID, 500)) as (link, events):
        await until(lambda: events.names)

        async def poll():
            answers = []
            link.ask_offset(lambda *answer: answers.append(answer))
            await until(lambda: answers or events.reason)

        await poll()
        heard_at = link._alive_at
        await until(lambda: asyncio.get_running_loop().time() > heard_at)  # uvloop counts whole milliseconds
        await poll()
        assert link._alive_at > heard_at, "an idle source counts as alive"
        source.offset = 600
        await poll()
        heard_at = link._alive_at
        await poll()
        assert link._alive_at == heard_at
        monkeypatch.setattr(link_module, "STREAM_TIMEOUT_S", 0.001)
        await until(lambda: events.reason)
        assert events.reason.startswith("broken") and "has sent nothing" in events.reason


@pytest.mark.parametrize(
    ("pieces", "expected"),
    [
        ([b"-NOMASTERLINK Can't SYNC while not connected\r\n"], "broken: .* is not ready"),
        ([b"-NOPERM no\r\n"], "broken: the user may not run PSYNC"),
        ([b"-ERR unknown command 'PSYNC'\r\n"], "broken: .*snapshot import"),
        ([b"\n-ERR BGSAVE failed, replication can't continue\r\n"], "broken: .*BGSAVE failed"),
        ([b"-SLOTSMOVED 5\r\n"], "failed: .*resharded"),
        ([b"+CONTINUE\r\n"], "broken: .*not answer like a Redis"),
        ([FULL, b"$9\r\nREDIS0009"], "broken: .*incomplete"),
        ([FULL, b"$9\r\nREDIS0070"], "failed: .*cannot be read"),
        ([FULL, b"$20\r\n", rdb_file([])[:-1], b"?"], "failed: .*checksum"),
    ],
)
async def test_failure_is_reported_with_its_cause_and_completes_no_copy(pieces, expected):
    async with linked(ScriptedSource(pieces)) as (_, events):
        await until(lambda: events.reason)
        assert re.match(expected, events.reason), events.reason
        assert "copied" not in events.names


async def test_link_never_replicates_from_its_own_cluster():
    source = ScriptedSource([FULL])
    async with linked(source, own_ids=[ID]) as (_, events):
        await until(lambda: events.reason)
        assert re.match("failed: .*cannot follow itself", events.reason)
        assert "PSYNC" not in [words[0] for words in source.commands]


@pytest.mark.parametrize("known_id", [ID, "b" * 40])
async def test_other_address_is_used_only_if_the_server_there_has_the_source_s_history(known_id):
    async with (
        ScriptedSource(INFO=b"-LOADING\r\n").listening() as given,
        ScriptedSource().listening() as other,
    ):
        discovery = Discovery(SourceConfig(given, other_addresses=(other,), known_ids=(known_id,)), ())
        if known_id == ID:
            assert await address_of_shard(discovery) == other
        else:
            with pytest.raises(SourceError, match=f"{given} is not ready"):
                await discovery.layout()


def forked_at(offset):
    """Return a former replica of the source that has become a primary at `offset`."""
    info = f"role:master\nmaster_replid:{'b' * 40}\nmaster_replid2:{ID}\nsecond_repl_offset:{offset + 1}\n"
    return ScriptedSource([b"+CONTINUE\r\n"], INFO=encode_bulk(info.encode()))


@pytest.mark.parametrize("offset", [499, 500])
async def test_promoted_replica_is_followed_only_if_it_has_all_applied_writes(offset):
    given, replica = ScriptedSource(INFO=b"-LOADING\r\n"), forked_at(offset)
    async with replica.listening() as other, linked(given, Position(ID, 500), others=(other,)) as (_, events):
        await until(lambda: events.reason or events.names)
        assert ("lacks some of its writes" in events.reason) is (offset < 500)
        assert (["PSYNC", ID, "501"] in replica.commands) is (offset == 500)


async def test_server_with_the_same_stream_is_preferred_to_a_promoted_replica():
    async with ScriptedSource().listening() as given, forked_at(500).listening() as other:
        discovery = Discovery(SourceConfig(given, other_addresses=(other,), known_ids=(ID,)), ())
        discovery.try_last(given)
        assert await address_of_shard(discovery, lineage=Lineage(ID, 500, 500)) == given


def restarted_at(offset, replication_id="c" * 40):
    """Return the source's primary after a restart from an RDB file with the stream up to `offset`."""
    info = f"role:master\nrun_id:2\nmaster_replid:{replication_id}\nmaster_replid2:{ID}\n"
    return ScriptedSource([FULL], INFO=encode_bulk(f"{info}second_repl_offset:{offset + 1}\n".encode()))


@pytest.mark.parametrize("position", [Position(ID, 500), Position("b" * 40, 0)])
async def test_link_stays_with_the_promoted_replica_if_the_given_server_has_older_data(position):
    given, replica = restarted_at(400), forked_at(500)
    async with replica.listening() as other, linked(given, position, others=(other,)) as (_, events):
        await until(lambda: events.reason or events.names)
        assert events.names == [("continued", position.replication_id)]
        assert "PSYNC" not in [words[0] for words in given.commands]


async def test_link_does_not_choose_between_two_branches_of_its_stream():
    given, replica = restarted_at(500), forked_at(500)
    async with replica.listening() as other, linked(given, Position(ID, 500), others=(other,)) as (_, events):
        await until(lambda: events.reason or events.names)
        assert re.match("broken: both .* are primaries", events.reason)


async def test_link_waits_for_the_server_that_took_over_instead_of_copying_the_given_one():
    given, position = restarted_at(400), Position("b" * 40, 900)
    async with given.listening() as address:
        discovery, events = Discovery(SourceConfig(address), ()), Events(900)
        discovery.on_committed(
            ALL_SLOTS, ServerInfo(Address("127.0.0.1", 1), ""), Lineage("b" * 40, 900, 900)
        )
        with closing(SourceLink(discovery, ALL_SLOTS, position, events, LinkState(), None)):
            await until(lambda: events.reason or events.names)
    assert re.match("broken: 127.0.0.1:1 cannot be used", events.reason)


@pytest.mark.parametrize("other_id", ["c" * 40, "0" * 40])
async def test_source_with_two_primaries_is_not_paused_but_is_unpaused(other_id):
    given = ScriptedSource()
    async with given.listening() as address, restarted_at(0, other_id).listening() as other:
        discovery = Discovery(SourceConfig(address, other_addresses=(other,), known_ids=(ID,)), ())
        lineage = Lineage(ID, 500, 500)
        with pytest.raises(TwoPrimaries):
            await survey(discovery, admin_pb2.SourceRequest(pause_ms=1000), lineage)
        await survey(discovery, admin_pb2.SourceRequest(unpause=True), lineage)
    assert [words[1] for words in given.commands if words[0] == "CLIENT"] == ["UNPAUSE"]


@pytest.mark.parametrize("is_replica", [False, True])
async def test_server_that_refuses_the_login_is_ignored_only_if_it_is_a_replica(is_replica):
    given, other = ScriptedSource(), ScriptedSource(INFO=b"-NOAUTH\r\n")
    async with given.listening() as address, other.listening() as at:
        replicas = f"slave0:ip={at.host},port={at.port}\n" if is_replica else ""
        given.replies["INFO"] = encode_bulk(f"role:master\n{replicas}".encode())
        discovery = Discovery(SourceConfig(address, other_addresses=(at,)), ())
        with nullcontext() if is_replica else pytest.raises(SourceError, match="may be a primary"):
            assert (await survey(discovery, admin_pb2.SourceRequest())).accepted


@pytest.mark.parametrize("state", ["silent", "silent replica", "down"])
async def test_server_that_does_not_answer_is_reported_unless_it_is_down_or_a_replica(monkeypatch, state):
    monkeypatch.setattr(discovery_module, "PRIMARY_CHECK_TIMEOUT_S", 60 if state == "down" else 0.01)
    address = Address("127.0.0.1", 1)
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        if state != "down":
            other.listen()
        at = Address(*other.getsockname())
        replicas = f"slave0:ip={at.host},port={at.port}\n" if state == "silent replica" else ""
        discovery = Discovery(SourceConfig(address, other_addresses=(at,)), ())
        silent = await discovery.check_only_primary(ServerInfo(address, f"role:master\n{replicas}"))
    assert silent == ([at] if state == "silent" else [])


@pytest.mark.parametrize("is_monitored", [False, True])
@pytest.mark.parametrize("may_ask", [False, True])
async def test_source_is_paused_only_if_no_sentinel_monitors_it(monkeypatch, may_ask, is_monitored):
    monkeypatch.setattr(sentinel, "HELLO_WINDOW_S", 60 if is_monitored else 0)
    source = ScriptedSource(
        INFO=encode_bulk(b"role:master\npubsub_channels:1\n"),
        PUBSUB=b"*2\r\n+hello\r\n:%d\r\n" % is_monitored if may_ask else b"-NOPERM\r\n",
    )
    async with source.listening() as address:
        discovery = Discovery(SourceConfig(address), ())
        discovery.sentinel.on_stream(b"PUBLISH " + sentinel.HELLO_CHANNEL if is_monitored else STREAM)
        discovery.sentinel._first_data_at -= 60
        with pytest.raises(SourceError, match="SENTINEL REMOVE") if is_monitored else nullcontext():
            await survey(discovery, admin_pb2.SourceRequest(pause_ms=1000))
    assert any(words[0] == "CLIENT" for words in source.commands) is not is_monitored


async def test_exact_offset_is_acknowledged_only_while_the_source_shuts_down():
    source = ScriptedSource([b"+CONTINUE\r\n"])
    async with linked(source, Position(ID, 500)) as (link, _):
        await until(lambda: source.acknowledged)
        assert source.acknowledged == [499]
        source.replies["INFO"] = encode_bulk(b"master_replid:%b\nshutdown_in_milliseconds:9\n" % ID.encode())
        link.ask_offset(lambda *answer: None)
        await until(lambda: 500 in source.acknowledged)


@pytest.mark.parametrize("cut", [0, 9, 12])
@pytest.mark.parametrize("is_moving", [False, True])
async def test_deletion_of_a_cluster_is_delivered_only_if_no_slot_is_moving(is_moving, cut):
    def describe(source, slots):
        info = f"role:master\ncluster_enabled:1\nmaster_replid:{ID}\nmaster_repl_offset:999\n"
        nodes = f"a :1@1 myself,master - 0 0 1 connected {slots}\n"
        source.replies |= {"INFO": encode_bulk(info.encode()), "CLUSTER": encode_bulk(nodes.encode())}

    source, deletion = ScriptedSource([b"+CONTINUE\r\n"]), b"*2\r\n$3\r\nDEL\r\n$1\r\nk\r\n"
    describe(source, "0-16383")
    async with linked(source, Position(ID, 500)) as (_, events):
        await until(lambda: events.names)
        describe(source, "0-16383 [5->-b]" if is_moving else "0-16383")
        for piece in (deletion[:cut], deletion[cut:]):
            source.stream.write(piece)
            await asyncio.sleep(0.005)
        await until(lambda: events.reason or events.stream == deletion)
        assert (events.stream == deletion, "resharding" in events.reason) == (not is_moving, is_moving)


def make_cluster_node(source, myself, addresses, ids="ab"):
    """Make `source` answer as the primary with the index `myself` in a cluster of two shards."""
    lines = [
        f"{ids[at]} {addresses[at]}@1 {'myself,' * (at == myself)}master - 0 0 1 connected {slots}\n"
        for at, slots in enumerate(("0-99", "100-16383"))
    ]
    source.replies |= {
        "INFO": encode_bulk(b"role:master\ncluster_enabled:1\n"),
        "CLUSTER": encode_bulk("".join(lines).encode()),
    }


async def test_cluster_behind_a_load_balancer_is_reached_at_its_nodes_addresses():
    balancer, first, second = ScriptedSource(), ScriptedSource(), ScriptedSource()
    async with balancer.listening() as given, first.listening() as one, second.listening() as other:
        for source, myself in ((balancer, 0), (first, 0), (second, 1)):
            make_cluster_node(source, myself, (one, other))
        discovery = Discovery(SourceConfig(given), ())
        assert [await address_of_shard(discovery, slots) for slots in await discovery.layout()] == [
            one,
            other,
        ]
        assert (await survey(discovery, admin_pb2.SourceRequest())).accepted
        make_cluster_node(second, 1, (one, other), ids="cb")  # it knows of a failover of the first shard
        with pytest.raises(SourceError, match="disagree"):
            await survey(discovery, admin_pb2.SourceRequest())


async def test_error_that_repeats_the_password_is_not_quoted():
    source = ScriptedSource(AUTH=b"-ERR unknown command 'AUTH', with args beginning with: 'hunter2'\r\n")
    async with source.listening() as address:
        config = SourceConfig(address, password="hunter2")
        with pytest.raises(SourceError, match="rejects the user name or the password") as caught:
            await connect(config, address)
    assert "hunter2" not in f"{caught.value} {config} {config.url}"
    assert decode_config(config.encode()) == config


def test_cluster_nodes_are_parsed_in_the_forms_of_all_versions():
    text = (
        "a :7000@17000 myself,master - 0 0 1 connected 100-199 5 [5->-b]\n"
        "b 10.0.0.2:7001 master - 0 0 2 connected 200-16383\n"
        "c ::1:7002@17002,,shard-id=x slave b 0 0 2 connected\n"
        "d 10.0.0.4:7003@17003,d.example.com,tls-port=0 slave,fail a 0 0 1 disconnected\n"
        "e 10.0.0.5:7004@17004 handshake - 0 0 0 connected\n"
    )
    nodes = parse_cluster_nodes(text, Address("asked", 1))
    assert [(str(node.address), slots_text(node.slots), node.moves_slots) for node in nodes] == [
        ("asked:1", "5,100-199", True),
        ("10.0.0.2:7001", "200-16383", False),
        ("[::1]:7002", "", False),
        ("d.example.com:7003", "", False),
    ]
