"""A harness for a single Raft node, in which the test plays all its peers."""

import random
from collections.abc import Sequence

from azimuth.cluster.raft import (
    AppendEntries,
    AppendResponse,
    Membership,
    Message,
    RaftConfig,
    RaftNode,
    Ready,
    VoteResponse,
)
from azimuth.cluster.types import Index, Log, NodeId, NullLog, Term
from tests.raft.harness import FixedRng
from tests.support.memory_storage import MemoryStorage

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")
TRIO = Membership(frozenset({A, B, C}))
MS = 1000


class Peer:
    def __init__(
        self,
        config: RaftConfig | None = None,
        membership: Membership = TRIO,
        storage: MemoryStorage | None = None,
        rng: random.Random | None = None,
        log: Log | None = None,
    ) -> None:
        self.now_us = 0
        self.storage = storage or MemoryStorage()
        self.node = RaftNode(
            node_id=A,
            membership=membership,
            config=config or RaftConfig(),
            storage=self.storage,
            rng=rng or FixedRng(150),
            now_us=0,
            log=log or NullLog(),
        )

    def role(self) -> str:
        return self.node.role.value

    def ready(self) -> Ready:
        """Take one Ready from the node. Use `write` to finish its write."""
        ready = self.node.ready()
        self.node.check_invariants()
        return ready

    def write(self, ready: Ready) -> list[tuple[NodeId, Message]]:
        """Make a Ready's write durable, and return the messages that waited for it."""
        assert ready.persist is not None
        self.storage.append(ready.hard_state, ready.entries)
        self.node.persisted(ready.persist, self.now_us)
        self.node.check_invariants()
        return list(ready.messages_after_persist)

    def settle(self) -> list[tuple[NodeId, Message]]:
        """Process all Readies immediately, and return all messages in sending order."""
        sent: list[tuple[NodeId, Message]] = []
        while self.node.has_ready():
            ready = self.ready()
            sent += ready.messages
            if ready.persist is not None:
                sent += self.write(ready)
        return sent

    def pass_time(self, ms: int) -> list[tuple[NodeId, Message]]:
        sent = []
        for _ in range(ms // 10):
            self.now_us += 10 * MS
            self.node.tick(self.now_us)
            sent += self.settle()
        return sent

    def get(self, from_node: NodeId, message: Message) -> list[tuple[NodeId, Message]]:
        self.node.step(from_node, message, self.now_us)
        return self.settle()

    def answer(self, sent: Sequence[tuple[NodeId, Message]]) -> list[tuple[NodeId, Message]]:
        """Acknowledge every AppendEntries in `sent`, and return the messages that the node sends in
        response."""
        for to, message in sent:
            if isinstance(message, AppendEntries):
                index = Index(message.prev_index + len(message.entries))
                term = message.entries[-1].term if message.entries else message.prev_term
                self.node.step(
                    to, AppendResponse(message.term, True, index, term, message.round), self.now_us
                )
        return self.settle()

    def lead(self) -> None:
        """Make the node leader, with its no-op committed and nothing in flight."""
        self.pass_time(150)
        self.get(B, VoteResponse(Term(self.node.term + 1), True, pre_vote=True))
        sent = self.get(B, VoteResponse(self.node.term, True))
        while sent:
            sent = self.answer(sent)
        assert self.node.is_leader
        assert self.node.commit_index == self.node.last_index
