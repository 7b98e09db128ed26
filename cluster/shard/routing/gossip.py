"""Which node leads which shard, as nodes tell each other: pushed on change, exchanged now and then. The
highest term wins; `ShardMap.learn` holds the rule.

Leaderships are a hint, never a proof: a node that wrongly believes itself primary is stopped by its lease and
its log, not by this.

Here too: what else nodes of different shards say to each other (messages of PUBLISH, changes of functions,
users).
"""

from dataclasses import dataclass
from typing import NamedTuple

from azimuth.cluster.types import NodeId, ShardId, Term


class ParameterChange(NamedTuple):
    """A parameter that a client has set (node/parameters.py). Of one name the greatest counts."""

    name: str
    version: int
    is_over: bool  # cluster.toml says something newer
    value: str


@dataclass(frozen=True, slots=True)
class Gossip:
    """Pushed on a change, and exchanged with one random peer twice a second.

    Leaderships the sender knows of, each `(shard, term, leader)`; at most one a shard, sorted by shard.
    `access_version`: of the record of users that it has. A peer that has a newer one answers with it.
    `members`: likewise of the members of each shard where they have changed, `(shard, version)`; a peer that
    has an older one sends its own Gossip back, to be told. `slots_digest`: of the moved slots that it knows
    of (slot_ownership.py). A peer that knows others tells them. `loading`: the sender, `silent`: each node
    that is, in the shard that it leads (health.py). `parameters`: all that clients have set. `grace_us`: for
    so long the sender may be silent (node/grace.py). `scripts`: an encoded update of the script cache,
    between members of one shard (node/script_replication.py).
    """

    leaderships: tuple[tuple[ShardId, Term, NodeId], ...]
    access_version: int = 0
    slots_digest: int = 0
    members: tuple[tuple[ShardId, int], ...] = ()
    loading: bool = False
    silent: tuple[NodeId, ...] = ()
    parameters: tuple[ParameterChange, ...] = ()
    grace_us: int = 0
    scripts: bytes = b""


@dataclass(frozen=True, slots=True)
class Publication:
    """PUBLISH was executed in another shard; from there to the leader of ours. It may get lost."""

    channel: bytes
    message: bytes


@dataclass(frozen=True, slots=True)
class FunctionsRequest:
    """A client's command that changes functions, for the sequencer (shard/functions.py). `number` is the
    asking node's."""

    number: int
    words: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class FunctionsReply:
    number: int
    reply: bytes  # RESP2


@dataclass(frozen=True, slots=True)
class FunctionsChange:
    """All functions that the sequencer has now, as a command that puts them in place of ours."""

    term: Term
    number: int
    words: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class FunctionsChanged:
    term: Term
    number: int
    error: bytes  # as the engine said it, "ERR …"; b"": it is committed


@dataclass(frozen=True, slots=True)
class AccessRecord:
    """A record of users (shard/acl.py), encoded. The leader of a shard that has an older one puts it into its
    log."""

    data: bytes


@dataclass(frozen=True, slots=True)
class MembersRecord:
    """The members of a shard from its log entry `version` on (members.py), encoded."""

    shard: ShardId
    version: int
    data: bytes
