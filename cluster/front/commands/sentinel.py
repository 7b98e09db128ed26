"""The read side of the SENTINEL command, for clients that accept several addresses only as Sentinels.

Every node of a plain cluster acts as a Sentinel for one master, the cluster's leader. The other nodes are
reported as replicas. Replies contain the fields that describe the cluster, and omit those that describe
Sentinel's own monitoring, such as the time of its last PING. `events` gives the messages that a Sentinel
publishes about a change.

Raft elects the leader, so the subcommands that change a Sentinel's configuration or state are refused.
"""

from collections.abc import Callable, Iterator, Mapping
from enum import Enum, auto
from functools import partial
from typing import Final, NamedTuple

from azimuth.cluster.errors import Err, Loading, ReplyError
from azimuth.cluster.front.protocol.resp import (
    encode_array,
    encode_bulk,
    encode_map,
    encode_simple,
)

DEFAULT_MASTER_NAME: Final = "mymaster"
# Valkey's names for subcommands.
_ALIASES: Final = {
    "get-primary-addr-by-name": "get-master-addr-by-name",
    "primaries": "masters",
    "primary": "master",
}
_NOT_A_SENTINEL: Final = "the cluster monitors its own nodes and elects its own leader"
_REFUSED: Final = {
    "failover": "use `azimuth failover`",
    **dict.fromkeys((
        "config", "debug", "flushconfig", "info-cache", "is-master-down-by-addr", "is-primary-down-by-addr",
        "monitor", "pending-scripts", "remove", "reset", "set", "simulate-failure",
    ), _NOT_A_SENTINEL),
}  # fmt: skip
_HELP: Final = (
    "SENTINEL <subcommand> [<master-name>]. Subcommands are:",
    "CKQUORUM <master-name>",
    "    Check that this node is in contact with a majority of the nodes.",
    "GET-MASTER-ADDR-BY-NAME <master-name>",
    "    Return the leader's host and port.",
    "MASTER <master-name>",
    "    Describe the leader.",
    "MASTERS",
    "    Describe the leader, in a list of one element.",
    "MYID",
    "    Return this node's ID.",
    "REPLICAS <master-name>",
    "    Describe the nodes other than the leader.",
    "SENTINELS <master-name>",
    "    Describe the nodes other than this one.",
    "SLAVES <master-name>",
    "    As REPLICAS, but with the flag `disconnected`, so that clients read from the leader.",
)


class NoQuorum(ReplyError):
    code = "NOQUORUM"


class LeaderUnknown(ReplyError):
    code = "IDONTKNOW"


class Liveness(Enum):
    """A node's knowledge of whether another node responds."""

    UP = auto()
    UNCONFIRMED = auto()  # a former leader that has sent nothing since it was replaced
    DOWN = auto()


class Instance(NamedTuple):
    """A node that serves clients."""

    run_id: str
    host: str  # as announced to clients
    port: int
    liveness: Liveness

    @property
    def is_down(self) -> bool:
        return self.liveness is Liveness.DOWN

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"


class SentinelView(NamedTuple):
    """A node's current knowledge of its plain cluster."""

    master_name: str
    own: Instance
    instances: list[Instance]
    leader: Instance | None  # the previous one during an election; None if this node cannot serve clients
    is_leaderless: bool
    term: int
    voters_up: int  # including journal-only nodes
    quorum: int
    election_timeout_ms: int


def events(old: SentinelView, new: SentinelView) -> Iterator[tuple[str, str]]:
    """Yield the channel and the text of each message about the change from `old` to `new`. Both views must
    have a leader.

    A new leader is announced with `+switch-master`, and then each of its replicas with `+slave`. node-redis
    ignores the former, and asks for the leader again after any of the other events.
    """
    assert old.leader is not None and new.leader is not None
    name, leader = new.master_name, f"{new.leader.host} {new.leader.port}"
    has_switched = old.leader.address != new.leader.address
    if has_switched:
        yield "+switch-master", f"{name} {old.leader.host} {old.leader.port} {leader}"
    known = {instance.run_id: instance for instance in old.instances}
    for instance in new.instances:
        before = known.get(instance.run_id)
        details = f"{instance.host} {instance.port} @ {name} {leader}"
        if instance != new.leader and instance.liveness is not Liveness.UNCONFIRMED:
            is_announced = before is not None and before.liveness is not Liveness.UNCONFIRMED
            for channel in _changes("slave", before if is_announced and not has_switched else None, instance):
                yield channel, f"slave {instance.address} {details}"
        if instance != new.own:
            for channel in _changes("sentinel", before, instance):
                yield channel, f"sentinel {instance.run_id} {details}"


def _changes(role: str, before: Instance | None, now: Instance) -> Iterator[str]:
    """Yield the channels of the events about one instance. `before` is None if it is new in `role`."""
    if before is None:
        yield f"+{role}"
    if now.is_down != (before is not None and before.is_down):
        yield "+sdown" if now.is_down else "-sdown"


def answer(args: list[bytes], view: SentinelView, protocol: int) -> bytes:
    """Return the reply to a SENTINEL command. Raises LeaderUnknown or Loading if it needs a leader and there
    is none, and Err if it is invalid or refused."""
    name = _subcommand(args)
    if name in _REFUSED:
        raise Err(f"'sentinel|{name}' is refused: {_REFUSED[name]}")
    if name not in _SUBCOMMANDS:
        raise Err(f"unknown subcommand '{args[1][:128].decode(errors='replace')}'. Try SENTINEL HELP.")
    takes_master_name, reply = _SUBCOMMANDS[name]
    if len(args) != 2 + takes_master_name:
        raise Err(f"wrong number of arguments for 'sentinel|{name}' command")
    if takes_master_name and args[2] != view.master_name.encode():
        if name == "get-master-addr-by-name":
            return b"_\r\n" if protocol == 3 else b"*-1\r\n"
        raise Err("No such master with that name")
    return reply(view, protocol)


def _subcommand(args: list[bytes]) -> str:
    name = args[1].lower().decode(errors="replace")
    return _ALIASES.get(name, name)


def _leader(view: SentinelView) -> Instance:
    """Return the leader. Raises LeaderUnknown if there is none: after any other error, Predis does not ask
    its next Sentinel."""
    if view.leader is None:
        raise LeaderUnknown("The shard has no serving primary")
    return view.leader


def _flags(instance: Instance, role: str, *, is_usable: bool = True) -> str:
    if instance.is_down:
        return f"s_down,{role},disconnected"
    return role if is_usable else f"{role},disconnected"


def _describe(instance: Instance, name: str, flags: str, more: Mapping[str, object], protocol: int) -> bytes:
    fields = {
        "name": name,
        "ip": instance.host,
        "port": instance.port,
        "runid": instance.run_id,
        "flags": flags,
        **more,
    }
    pairs = [(encode_bulk(key.encode()), encode_bulk(str(value).encode())) for key, value in fields.items()]
    return encode_map(pairs, protocol)


def _master_address(view: SentinelView, protocol: int) -> bytes:
    leader = _leader(view)
    return encode_array([encode_bulk(leader.host.encode()), encode_bulk(b"%d" % leader.port)])


def _master(view: SentinelView, protocol: int) -> bytes:
    fields = {
        "role-reported": "master",
        "down-after-milliseconds": view.election_timeout_ms,
        "config-epoch": view.term,
        "num-slaves": len(view.instances) - 1,
        "num-other-sentinels": sum(instance != view.own for instance in view.instances),
        "quorum": view.quorum,
    }
    leader = _leader(view)
    return _describe(leader, view.master_name, _flags(leader, "master"), fields, protocol)


def _masters(view: SentinelView, protocol: int) -> bytes:
    if view.leader is None:  # older versions of redis-py skip a Sentinel after LOADING, but not IDONTKNOW
        raise Loading("The shard has no serving primary")
    return encode_array([_master(view, protocol)])


def _replicas(view: SentinelView, protocol: int, *, offers_reads: bool) -> bytes:
    leader, replicas = _leader(view), []
    for instance in view.instances:
        if instance != leader:
            is_up = instance.liveness is Liveness.UP
            fields = {
                "role-reported": "slave",
                "master-link-status": "ok" if is_up else "err",
                "master-host": leader.host,
                "master-port": leader.port,
            }
            flags = _flags(instance, "slave", is_usable=is_up and offers_reads)
            replicas.append(_describe(instance, instance.address, flags, fields, protocol))
    return encode_array(replicas)


def _sentinels(view: SentinelView, protocol: int) -> bytes:
    others = [instance for instance in view.instances if instance != view.own]
    return encode_array([_describe(one, one.run_id, _flags(one, "sentinel"), {}, protocol) for one in others])


def _check_quorum(view: SentinelView, protocol: int) -> bytes:
    if view.is_leaderless or view.voters_up < view.quorum:
        raise NoQuorum("This node is not in contact with a majority of the nodes")
    return encode_simple(
        f"OK {view.voters_up} usable Sentinels. Quorum and failover authorization can be reached"
    )


# For each subcommand: whether it takes the master's name, and the function that computes its reply.
_SUBCOMMANDS: Final[dict[str, tuple[bool, Callable[[SentinelView, int], bytes]]]] = {
    "ckquorum": (True, _check_quorum),
    "get-master-addr-by-name": (True, _master_address),
    "help": (False, lambda view, protocol: encode_array([encode_simple(line) for line in _HELP])),
    "master": (True, _master),
    "masters": (False, _masters),
    "myid": (False, lambda view, protocol: encode_bulk(view.own.run_id.encode())),
    "replicas": (True, partial(_replicas, offers_reads=True)),
    "sentinels": (True, _sentinels),
    # Predis and ioredis ask by this name, and reject a replica that says `master` in ROLE or INFO. A follower
    # must say so, or clients that connect to it directly would not write. The list is not empty, because
    # redis-py, which ignores `disconnected`, can use the followers.
    "slaves": (True, partial(_replicas, offers_reads=False)),
}
