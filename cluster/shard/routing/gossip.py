"""Gossip messages, which spread the leader of each shard. They are pushed on a change and exchanged
periodically. The highest term wins (`ShardMap.learn`).

Gossiped leadership is only a hint. A node that wrongly believes itself primary is stopped by its lease and
its log.

The other messages between shards are also defined here: PUBLISH, function changes, users and members.
"""

from dataclasses import dataclass

from azimuth.cluster.shard.envelope import Envelope
from azimuth.cluster.types import NodeId, ShardId, Term


@dataclass(frozen=True, slots=True)
class Gossip:
    """A gossip message with a node's view of the cluster.

    A node sends it whenever its view changes, and exchanges it with a random peer up to twice a second.

    * `leaderships`: known `(shard, term, leader)`, at most one per shard, sorted by shard. It always covers
      the sender's and the receiver's shard, but may leave out others (node/gossip.py).
    * `access_version`: the version of the sender's users and ACLs. A receiver with a newer version sends it
      back.
    * `members`: `(shard, version)` of each member list that has ever changed. A receiver with a newer list
      sends it back. A receiver with an older list requests the update by replying with its own Gossip.
    * `slots_digest`: a checksum of the owners of moved slots (slot_ownership.py). A receiver with a
      different checksum sends back the owners that it knows.
    * `loading`: whether the sender's engine is loading data.
    * `silent`: the unresponsive nodes of the shard that the sender leads (health.py).
    * `grace_us`: the grace period for which the sender may be unresponsive (node/grace.py).
    * `envelopes`: side messages (node/gossip.py).
    """

    leaderships: tuple[tuple[ShardId, Term, NodeId], ...]
    access_version: int = 0
    slots_digest: int = 0
    members: tuple[tuple[ShardId, int], ...] = ()
    loading: bool = False
    silent: tuple[NodeId, ...] = ()
    grace_us: int = 0
    founder_id: int = 0  # identifies the forming of the shard in which the sender took part; 0: none
    envelopes: tuple[Envelope, ...] = ()
    crash_term: int = 0  # the sender's `KnownHealth.crash_term`

    @property
    def needs_tick(self) -> bool:
        """Whether an idle receiver must tick first (cluster/ticks.py). Only a grace period concerns Raft."""
        return self.grace_us > 0


@dataclass(frozen=True, slots=True)
class Publication:
    """A PUBLISH that is forwarded to a shard's leader (node/messages/relay.py and confirmations.py)."""

    channel: bytes
    message: bytes
    number: int  # identifies it among the sender's messages
    term: int = 0  # in which the receiver leads, as far as the sender knows
    is_from_replica: bool = False  # the receiver must publish it as its own, and answer after the commit
    is_ordered: bool = False  # `number` is its offset in the sender's shard, and it may be sent again
    previous: int = 0  # the number of an unconfirmed message that must be published first, or 0
    age_us: int = 0  # since its commit, if it may have been sent before; otherwise 0


@dataclass(frozen=True, slots=True)
class FunctionsRequest:
    """A message that forwards a client's FUNCTION command to the first shard's primary. That node orders all
    changes to Redis functions. `number` is a request id chosen by the sender and echoed in the reply."""

    number: int
    words: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class FunctionsReply:
    number: int
    reply: bytes  # RESP2


@dataclass(frozen=True, slots=True)
class FunctionsChange:
    """A message that replaces all Redis function libraries on the receiving shard. The first shard's primary
    sends it. `words` holds the FUNCTION RESTORE command to execute."""

    term: Term
    number: int
    words: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class FunctionsChanged:
    term: Term
    number: int
    error: bytes  # the engine's error text, "ERR …"; b"" if the change is committed


@dataclass(frozen=True, slots=True)
class AccessRecord:
    """A message with the cluster's encoded users and ACLs (access/acl.py). A leader that has an older version
    appends this one to its log."""

    data: bytes


@dataclass(frozen=True, slots=True)
class MembersRecord:
    """A message with the encoded members of a shard (members.py). `version` is the index of the log entry
    that set them."""

    shard: ShardId
    version: int
    data: bytes
