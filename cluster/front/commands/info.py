"""Rewrites the engine's INFO so that it describes the node and its shard.

The engine runs standalone and knows nothing of the node's clients, zone, cluster or replicas. Clients and
tools (`redis-cli --cluster`) use INFO to discover these. So the following lines of the engine's reply are
rewritten, and no others:

    connected_slaves, slave0 …                      → the shard's replicas, and followers
    master_host, master_port, master_link_status    → the shard's primary; the engine sees only its node
    redis_mode, cluster_enabled, tcp_port, connected_clients, availability_zone …   → `SessionHost.facts`
    process_id, used_cpu_user, tls_… , rdb_saves …  → see cluster/runtime/info_fields.py
    errorstat_ERR, total_error_replies …            → plus the errors that the node has sent itself
    cmdstat_role, cmdstat_replconf …                → commands that the node answered, not those it sent

The node's `native_…` fields are appended to the Stats section, and its `forwarder_…` fields to Clients.

The reply is one bulk string, or a verbatim string in RESP3; inside EXEC it is an element of an array. Errors
pass unchanged.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import accumulate, groupby
from operator import itemgetter
from typing import Final, NamedTuple

from azimuth.cluster.front.lanes.reply_rewriting import change_pairs, change_text
from azimuth.cluster.front.protocol.command_table import Disposition, permanent_refusal, policy
from azimuth.cluster.front.protocol.resp import encode_bulk, encode_integer, encode_map

FORWARDER_PREFIX: Final = "forwarder_"  # see client_counts.py
# These patterns begin with literal text, which is found ten times as fast as the start of a line.
_REPLICAS: Final = re.compile(rb"connected_slaves:\d+\r?\n(?:slave\d+:[^\n]*\n)*")
_OF_COMMAND: Final = re.compile(rb"\n(?:cmdstat|latency_percentiles_usec)_([a-z|-]+):[^\n]*")
_COMMANDS: Final = re.compile(rb"# Commandstats\r\n((?:cmdstat_[^\n]*\n)*)")
_ERRORS: Final = re.compile(rb"# Errorstats\r\n(?:errorstat_[^\n]*\n)*")
_ERROR: Final = re.compile(rb"\nerrorstat_([^:\r\n]*):count=(\d+)")
_PRIMARY: Final = re.compile(rb"master_host:[^\n]*\nmaster_port:[^\n]*\nmaster_link_status:[^\n]*\n")
_NEEDS_PRIMARY: Final = re.compile(rb"glide|SE\.Redis", re.I)  # valkey-glide and StackExchange.Redis


class Plus(NamedTuple):
    """An amount that the node adds to a numeric field of the engine's INFO reply."""

    amount: float


@dataclass(frozen=True, slots=True)
class ReplicaInfo:
    """A member of the shard or a follower, as a line of INFO replication shows it."""

    host: str
    port: int
    state: str  # "online", or "send_bulk" while it receives a snapshot
    offset: int  # the offset in the effect stream that is durable on the replica
    lag_s: int = 0  # since a follower's last acknowledgement
    kind: str = "replica"  # or "follower"


@dataclass(frozen=True, slots=True)
class Replication:
    """The replication state that INFO and ROLE report. A primary lists its responsive replicas. A replica
    names its primary, if it knows one."""

    replicas: tuple[ReplicaInfo, ...] = ()
    primary: tuple[str, int] | None = None
    offset: int = 0  # the offset in the effect stream that is committed on this node


class Counters:
    """The baseline of the node's INFO counters, saved at the last CONFIG RESETSTAT. It is subtracted from the
    totals, so that the reported counters restart at 0."""

    _NAMES: Final = (
        "acl_access_denied_auth", "rejected_connections", "total_commands_processed",
        "total_connections_received", "total_net_input_bytes", "total_net_output_bytes",
        "client_output_buffer_limit_disconnections", "evicted_clients",
    )  # fmt: skip

    def __init__(self) -> None:
        self._before = dict.fromkeys(self._NAMES, 0)

    def reset(self, facts: Mapping[str, object]) -> None:
        for name in self._NAMES:
            self._before[name] += int(str(facts[name]))

    def since_reset(self, facts: dict[str, object]) -> dict[str, object]:
        for name, before in self._before.items():
            facts[name] = int(str(facts[name])) - before
        return facts


class Answered:
    """The statistics, for INFO commandstats and LATENCY HISTOGRAM, of commands that never reach the engine.
    The node answers or rejects these commands itself."""

    def __init__(self, take_cached_calls: Callable[[], Mapping[str, int]] = dict) -> None:
        """Start without calls. `take_cached_calls` returns how often the native path has answered each
        command from its reply cache since the last call."""
        self._take_cached_calls = take_cached_calls
        self._calls = defaultdict[str, Counter[int]](Counter)  # by µs, rounded up to a power of two
        self._took_us = Counter[str]()
        self.failed = Counter[str]()
        self.rejected = Counter[str]()

    def reset(self) -> None:
        self._take_cached_calls()
        for counts in (self._calls, self._took_us, self.failed, self.rejected):
            counts.clear()

    def _add_cached_calls(self) -> None:
        for name, calls in self._take_cached_calls().items():
            self._calls[name][1] += calls  # each takes less than a microsecond

    def add(self, name: str, took_us: int) -> None:
        self._calls[name][1 << max(took_us - 1, 0).bit_length()] += 1
        self._took_us[name] += took_us

    def added_to(self, engines: bytes) -> bytes:
        """Add the node's own command counts to the engine's INFO commandstats lines (`engines`), and return
        the merged lines."""
        self._add_cached_calls()
        lines = dict(line.removeprefix("cmdstat_").split(":") for line in engines.decode().splitlines())
        for name in {*self._calls, *self.rejected}:
            theirs = Counter(
                {field: int(count) for field, count in re.findall(r"(\w+)=(\d+)", lines.get(name, ""))}
            )
            calls = theirs["calls"] + self._calls.get(name, Counter()).total()
            took_us = theirs["usec"] + self._took_us[name]
            lines[name] = (
                f"calls={calls},usec={took_us},usec_per_call={took_us / max(calls, 1):.2f},"
                f"rejected_calls={theirs['rejected_calls'] + self.rejected[name]},"
                f"failed_calls={theirs['failed_calls'] + self.failed[name]}"
            )
        return "".join(f"cmdstat_{name}:{lines[name]}\r\n" for name in sorted(lines)).encode()

    def histograms(self, asked: Sequence[bytes], protocol: int) -> list[bytes]:
        """Return the LATENCY HISTOGRAM entries for the commands that the node has answered without the
        engine. Each entry is an encoded name and histogram. `asked` selects commands by name; if it is empty,
        all are included."""
        self._add_cached_calls()
        wanted, found = {word.decode("utf-8", "replace").lower() for word in asked}, []
        for name, calls in sorted(self._calls.items()):
            if not wanted or wanted & {name, name.partition("|")[0]}:
                limits = sorted(calls)
                below = accumulate(calls[limit] for limit in limits)
                steps = list(zip(map(encode_integer, limits), map(encode_integer, below), strict=True))
                fields = [
                    (encode_bulk(b"calls"), encode_integer(calls.total())),
                    (encode_bulk(b"histogram_usec"), encode_map(steps, protocol)),
                ]
                found.append(encode_bulk(name.encode()) + encode_map(fields, protocol))
        return found


class Rates:
    """A calculator for the per-second rates in INFO's `instantaneous_*` fields. INFO calls sample the
    counters, at most once a second. Each rate is the average since the second-newest sample."""

    def __init__(self, now_us: int) -> None:
        self._before = self._last = now_us, 0, 0, 0

    def since_last(self, now_us: int, commands: int, bytes_in: int, bytes_out: int) -> dict[str, object]:
        if now_us - self._last[0] >= 1_000_000:
            self._before, self._last = self._last, (now_us, commands, bytes_in, bytes_out)
        seconds = max(now_us - self._before[0], 1) / 1e6
        return {
            "instantaneous_ops_per_sec": int((commands - self._before[1]) / seconds),
            "instantaneous_input_kbps": f"{(bytes_in - self._before[2]) / 1024 / seconds:.2f}",
            "instantaneous_output_kbps": f"{(bytes_out - self._before[3]) / 1024 / seconds:.2f}",
        }


def _replica_lines(replication: Replication) -> bytes:
    lines = [f"connected_slaves:{len(replication.replicas)}\r\n"]
    for number, each in enumerate(replication.replicas):
        lines.append(
            f"slave{number}:ip={each.host},port={each.port},state={each.state},offset={each.offset},"
            f"lag={each.lag_s},type={each.kind}\r\n"
        )
    return "".join(lines).encode()


def _primary_lines(replication: Replication) -> bytes:
    host, port = replication.primary or ("", 0)
    link = "up" if replication.primary else "down"
    return f"master_host:{host}\r\nmaster_port:{port}\r\nmaster_link_status:{link}\r\n".encode()


def _lines_with(prefix: str, facts: Mapping[str, object]) -> bytes:
    return "".join([f"{name}:{facts[name]}\r\n" for name in _names_with(prefix, tuple(facts))]).encode()


@lru_cache(16)
def _names_with(prefix: str, names: tuple[str, ...]) -> list[str]:
    return [name for name in names if name.startswith(prefix)]


def as_node(
    reply: bytes,
    replication: Replication,
    facts: Mapping[str, object],
    errors: Mapping[str, int],
    answered: Answered,
) -> bytes:
    """Rewrite the engine's INFO reply so that it describes this node and its shard.

    `facts` holds the INFO fields that the node supplies. The engine's statistics miss the commands that the
    node handles alone, so two counts are added: `errors` has the node's error replies by error code, and
    `answered` has its command statistics.
    """

    def change(body: bytes) -> bytes:
        body = _REPLICAS.sub(lambda found: _replica_lines(replication), body)
        body = _PRIMARY.sub(lambda found: _primary_lines(replication), body)
        body = _OF_COMMAND.sub(_of_clients, body)
        body = _COMMANDS.sub(lambda found: b"# Commandstats\r\n" + answered.added_to(found[1]), body)
        body = body.replace(
            b"# Cluster Info\r\n", f"# Cluster Info\r\n{facts.get('cluster_info', '')}".encode()
        )
        body = _ERRORS.sub(partial(_all_errors, errors), body)
        body = with_fields({**facts, "total_error_replies": Plus(sum(errors.values()))}, body)
        body = _append_to_section(b"# Stats\r\n", _lines_with("native_", facts), body)
        return _append_to_section(b"# Clients\r\n", _lines_with(FORWARDER_PREFIX, facts), body)

    return change_text(reply, change)


def _append_to_section(title: bytes, lines: bytes, text: bytes) -> bytes:
    before, found, rest = text.partition(title)
    end = (title + rest + b"\r\n").find(b"\r\n\r\n") + 2 - len(title)
    return b"".join([before, title, rest[:end], lines, rest[end:]]) if found else text


def asks_for_role(args: Sequence[bytes], library: Mapping[bytes, bytes]) -> bool:
    """Return whether a follower must show itself as a replica in its reply to the INFO command `args`.

    Clients that choose one primary from a list of nodes send INFO REPLICATION, and keep switching if several
    nodes claim that role. But some libraries refuse to use a single node that does not claim it. `library`
    has the client's CLIENT SETINFO fields.
    """
    needs_primary = _NEEDS_PRIMARY.search(library.get(b"lib-name", b""))
    return len(args) == 2 and args[1].lower() == b"replication" and not needs_primary


def as_replica(reply: bytes, replication: Replication) -> bytes:
    """Rewrite the leader's INFO reply so that it describes a replica of that leader. Its link is down if
    this node knows no other primary."""
    role = b"\nrole:slave\r\n%bslave_repl_offset:%d\r\n" % (_primary_lines(replication), replication.offset)

    def change(body: bytes) -> bytes:
        return _REPLICAS.sub(
            lambda found: _replica_lines(replication), body.replace(b"\nrole:master\r\n", role)
        )

    return change_text(reply, change)


def with_facts(facts: Mapping[str, object], reply: bytes) -> bytes:
    return change_text(reply, partial(with_fields, facts))


def with_fields(facts: Mapping[str, object], text: bytes) -> bytes:
    """Return the `text` of an INFO reply, in which the fields that `facts` names have their value from
    there."""
    parts = _fields_named(tuple(facts)).split("\n" + text.decode(errors="surrogateescape"))
    for at in range(1, len(parts), 3):  # each name is followed by its value, and by the text up to the next
        name, value = parts[at], parts[at + 1]
        if name not in facts and "listener0" in facts:  # clients cannot reach the engine's own listeners
            name = "listener0"
        if (fact := facts.get(name)) is None:
            fact = value
        elif isinstance(fact, Plus):
            fact = f"{float(value) + fact.amount:.{6 if '.' in value else 0}f}"
        parts[at], parts[at + 1] = f"\n{name}:{fact}", ""
    return "".join(parts)[1:].encode(errors="surrogateescape")


@lru_cache(16)
def _fields_named(names: tuple[str, ...]) -> re.Pattern[str]:
    """Return the pattern for the fields `names`. It tries only those with the first letter of a line."""
    groups = groupby(sorted([*names, r"listener\d*"]), itemgetter(0))
    branches = [f"{letter}(?:{'|'.join(name[1:] for name in group)})" for letter, group in groups]
    return re.compile(rf"\n({'|'.join(branches)}):([^\r\n]*)")


def _all_errors(errors: Mapping[str, int], found: re.Match[bytes]) -> bytes:
    """Add the node's `errors` to the engine's Errorstats section. A script's error code can be any bytes."""
    counts = Counter({code: int(count) for code, count in _ERROR.findall(found[0])})
    counts += Counter({code.encode(): count for code, count in errors.items()})
    lines = [b"errorstat_%b:count=%d\r\n" % (code, counts[code]) for code in sorted(counts)]
    return b"# Errorstats\r\n" + b"".join(lines)


def _of_clients(found: re.Match[bytes]) -> bytes:
    return found[0] if _is_clients(found[1]) else b""


def _is_clients(command: bytes) -> bool:
    name = command.decode(errors="replace")
    # The node sends CONFIG SET far more often than clients do.
    return policy(name)[0] is not Disposition.LOCAL and not permanent_refusal(name) and name != "config|set"


def of_clients(reply: bytes, answered: Sequence[bytes] = ()) -> bytes:
    """Rewrite the engine's reply to LATENCY HISTOGRAM so that it covers only clients' commands. The node's
    internal commands are dropped. `answered` holds encoded entries to add, for commands that the node has
    answered without the engine."""
    return change_pairs(reply, lambda name, head, value: head + value if _is_clients(name) else b"", answered)
