"""A router merges the diagnostic replies of real engines into those of a single server."""

import re
from contextlib import ExitStack

import pytest

from azimuth.cluster.engine.info import fields_of, parse_info
from azimuth.cluster.front.protocol.resp import encode_bulk, encode_command, parse_all, reply_end
from azimuth.cluster.router import merged_diagnostics, merged_info
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = pytest.mark.process

# These fields name one server, or describe how it was built.
NOT_FIGURES = re.compile(
    r"redis_git_.*|redis_build_id|arch_bits|process_id|run_id|cluster_enabled|second_repl_offset"
)
BUSY = "local at = os.clock() while os.clock() < at + 0.02 do end"


@pytest.fixture(scope="module")
def engines():
    """Return two engines. The first has one key and one slow script, and the second three of each."""
    with ExitStack() as stack:
        options = ("--latency-monitor-threshold", "10", "--user", "nobody", "on", "nopass")
        engines = [stack.enter_context(stock_engine(valkey_binary(), *options)) for _ in range(2)]
        for engine, count in zip(engines, (1, 3), strict=True):
            for number in range(count):
                ask(engine, 2, f"SET k{number} v")
                ask(engine, 2, ["EVAL", BUSY, "1", f"of-{count}"])
            with engine.connect() as connection:
                connection.call(b"AUTH", b"nobody", b"")
                connection.call(b"GET" if count == 1 else b"TTL", b"k")
        yield engines


def ask(engine, protocol, command):
    """Return the encoded reply."""
    words = [word.encode() for word in (command.split() if isinstance(command, str) else command)]
    with engine.connect() as connection:
        connection.send(encode_command([b"HELLO", b"%d" % protocol]) + encode_command(words))
        connection.end()
        replies = connection.receive_all()
    return replies[reply_end(replies, 0) :]


def merged(engines, protocol, command):
    args, name = command.encode().split(), "|".join(command.lower().split()[:2])
    replies = [ask(engine, protocol, command) for engine in engines]
    reply = merged_diagnostics.merge(name, args, ["0001", "0002"], replies)
    assert reply[:1] == replies[1][:1] and reply_end(reply, 0) == len(reply)
    return next(parse_all(reply))


def as_dict(reply):
    return reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2], strict=True))


@pytest.mark.parametrize("protocol", [2, 3])
def test_logs_have_the_newest_entries_of_all_shards_with_distinct_ids(engines, protocol):
    for command in ("SLOWLOG GET -1", "COMMANDLOG GET 100 slow"):
        entries = merged(engines, protocol, command)
        assert sorted(it[3][3] for it in entries if it[3][0] == b"EVAL") == [b"of-1", *[b"of-3"] * 3]
        assert len({entry[0] for entry in entries}) == len(entries)
        assert [entry[1] for entry in entries] == sorted((entry[1] for entry in entries), reverse=True)
    assert len(merged(engines, protocol, "SLOWLOG GET 2")) == 2
    assert merged(engines, protocol, "SLOWLOG GET 0") == []
    assert "count" in str(merged(engines, protocol, "SLOWLOG GET many"))
    denials = [as_dict(entry) for entry in merged(engines, protocol, "ACL LOG")]
    assert [(it[b"object"], it[b"entry-id"]) for it in denials] == [(b"ttl", 1), (b"get", 0)]
    assert len(merged(engines, protocol, "ACL LOG 1")) == 1


@pytest.mark.parametrize("protocol", [2, 3])
def test_latency_and_memory_cover_all_shards(engines, protocol):
    histogram = as_dict(as_dict(merged(engines, protocol, "LATENCY HISTOGRAM eval"))[b"eval"])
    assert histogram[b"calls"] == 4 == list(as_dict(histogram[b"histogram_usec"]).values())[-1]
    latest = {row[0]: row for row in merged(engines, protocol, "LATENCY LATEST")}[b"command"]
    history = merged(engines, protocol, "LATENCY HISTORY command")
    assert latest[1:3] == history[-1] and latest[3] == max(spike[1] for spike in history)
    assert re.findall(rb"# Shard (\d+)", merged(engines, protocol, "MEMORY DOCTOR")) == [b"0001", b"0002"]
    assert "No samples" in str(merged(engines, protocol, "LATENCY GRAPH nothing"))
    stats = as_dict(merged(engines, protocol, "MEMORY STATS"))
    assert stats[b"keys.count"] == 4 and b"overhead.hashtable.main" in as_dict(stats[b"db.0"])
    share = 100 * stats[b"total.allocated"] / stats[b"peak.allocated"]
    assert float(stats[b"peak.percentage"]) == pytest.approx(share, rel=0.01)
    assert as_dict(merged(engines, protocol, "FUNCTION STATS"))[b"running_script"] is None


def test_every_figure_of_info_has_a_rule_and_appears_for_the_cluster(engines):
    replies = [ask(engine, 2, "INFO everything") for engine in engines]
    first, whole = (parse_info(next(parse_all(it))) for it in (replies[0], merged_info.info(replies)))
    figures = {name for name, value in first.items() if re.fullmatch(r"-?[\d.]+%?", value)}
    figures = {name for name in figures if not (NOT_FIGURES.fullmatch(name) or name == "gcc_version")}
    ruled = {name for name in figures if merged_info.rule_for(name.encode())}
    assert figures - ruled <= {name.decode() for name in merged_info._DENOMINATORS}
    assert figures - set(whole) <= {"master_replid", "master_replid2", "repl_backlog_first_byte_offset"}
    for name in ("db0", "cmdstat_set", "latency_percentiles_usec_set", "engine_0", "module"):
        assert fields_of(whole[name]).keys() == fields_of(first[name]).keys()


@pytest.mark.parametrize(
    ("first", "second", "whole"),
    [
        ("maxmemory:5", "maxmemory:7", "maxmemory:12"),
        (
            "maxmemory:5 maxmemory_human:5B",
            "maxmemory:0 maxmemory_human:0B",
            "maxmemory:0 maxmemory_human:0B",
        ),
        ("used_cpu_sys:1.250000", "used_cpu_sys:1.250000", "used_cpu_sys:2.500000"),
        (
            "total_forks:1 latest_fork_usec:5",
            "total_forks:1 latest_fork_usec:9",
            "total_forks:2 latest_fork_usec:9",
        ),
        ("used_memory_dataset:18446744073709551000", "used_memory_dataset:7", "used_memory_dataset:7"),
        (
            "used_memory:100 mem_fragmentation_ratio:5.00",
            "used_memory:300 mem_fragmentation_ratio:1.00",
            "used_memory:400 mem_fragmentation_ratio:2.00",
        ),
        (
            "db0:keys=9,expires=1,avg_ttl=1000",
            "db0:keys=9,expires=9,avg_ttl=0 db1:keys=1,expires=0,avg_ttl=0",
            "db0:keys=18,expires=10,avg_ttl=100 db1:keys=1,expires=0,avg_ttl=0",
        ),
        (
            "cmdstat_get:calls=1,usec=100,usec_per_call=100.00",
            "cmdstat_get:calls=99,usec=50,usec_per_call=0.51",
            "cmdstat_get:calls=100,usec=150,usec_per_call=1.50",
        ),
        (
            "latency_percentiles_usec_get:p50=1.003,p99=9.023",
            "latency_percentiles_usec_get:p50=2.007,p99=3.007",
            "latency_percentiles_usec_get:p50=2.007,p99=9.023",
        ),
        ("rdb_last_bgsave_status:ok loading:0", "rdb_last_bgsave_status:err loading:1", None),
        ("valkey_version:9.10.0 maxclients:9", "valkey_version:9.2.0 maxclients:5", None),
        ("paused_actions:none", "paused_actions:write", None),
        ("module:name=a,ver=1 module:name=b,ver=2", "module:name=a,ver=1 module:name=b,ver=2", None),
        ("run_id:a os:Linux", "run_id:b os:Linux", "os:Linux"),
    ],
)
def test_info_fields_are_merged_by_their_meaning(first, second, whole):
    replies = [encode_bulk("\r\n".join(["# Some", *one.split(), ""]).encode()) for one in (first, second)]
    assert merged_info.info(replies).decode().split()[3:] == (whole or second).split()
