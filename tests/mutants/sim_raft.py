"""Bugs in Raft that the simulator must find."""

# ruff: noqa: E501 (the quotes are whole lines of the product)

from tests.mutants import Mutant, regression

MUTANTS = (
    Mutant(
        why="a vote leaves before it is durable",
        file="cluster/raft/elections.py",
        old="        node.after_persist.append((from_node, VoteResponse(node.term, granted)))",
        new="        node.messages.append((from_node, VoteResponse(node.term, granted)))",
        test=regression(1),
    ),
    Mutant(
        why="a restarted node has forgotten its vote",
        file="cluster/raft/state.py",
        old="        self.vote = storage.hard_state.vote",
        new="        self.vote = None",
        test=regression(1),
    ),
    Mutant(
        why="a follower acknowledges entries before they are durable",
        file="cluster/raft/node.py",
        old="        durable = reply.match_index <= self.log.stable_index and self.durable_term == self.term",
        new="        durable = self.durable_term == self.term",
        test=regression(5),
    ),
    Mutant(
        why="a member that has lost its disk follows the peer that speaks first",
        file="cluster/raft/node.py",
        old="        self._accepts_messages = not recovering",
        new="        self._accepts_messages = True",
        test=regression(8),
    ),
    Mutant(
        why="a member that has lost its disk votes as soon as it knows the term",
        file="cluster/raft/node.py",
        old="        if recovery.suffices(self.term, self.leader, held):",
        new="        if self._accepts_messages:",
        test=regression(8),
    ),
    Mutant(
        why="a member that has lost its disk votes before it holds again what it may have acknowledged",
        file="cluster/raft/recovery.py",
        old=" or held < said.leads_to:",
        new=":",
        test=regression(8),
    ),
    Mutant(
        why="a leader counts itself before its own disk has written",
        file="cluster/raft/leader/leadership.py",
        old="        matched[node.node_id] = self._log.stable_index",
        new="        matched[node.node_id] = self._log.last_index",
        test=regression(10),
    ),
    Mutant(
        why="an append that arrives late cuts matching entries",
        file="cluster/raft/log.py",
        old="                if entry.index < self.first_index or self.term(entry.index) == entry.term:",
        new="                if entry.index < self.first_index:",
        test=regression(11),
    ),
    Mutant(
        why="acks are believed whatever term and log they are of",
        file="cluster/raft/leader/leadership.py",
        old="        if message.term < term or progress is None or self._ignore_foreign_ack(from_node, message):",
        new="        if progress is None:",
        test=regression(12),
    ),
    Mutant(
        why="entries of older terms are committed by counting",
        file="cluster/raft/leader/leadership.py",
        old="        if index <= self._log.commit_index or self._log.term(index) != node.term:",
        new="        if index <= self._log.commit_index:",
        test=regression(13),
    ),
    Mutant(
        why="pre-votes count as votes",
        file="cluster/raft/elections.py",
        old="        self._votes = {}  # the candidate's own vote counts once it is durable; see `RaftNode.persisted`",
        new="        # our own vote counts once it is durable, see `persisted`",
        test=regression(14),
    ),
    Mutant(
        why="votes of older terms count",
        file="cluster/raft/elections.py",
        old="        elif node.role is Role.CANDIDATE and message.term == node.term:",
        new="        elif node.role is Role.CANDIDATE:",
        test=regression(14),
    ),
    Mutant(
        why="a node votes for every candidate that asks",
        file="cluster/raft/elections.py",
        old="            and node.vote in (None, from_node)",
        new="            and node.vote != node.node_id",
        test=regression(14),
    ),
    Mutant(
        why="a follower commits what it has not compared",
        file="cluster/raft/node.py",
        old="        self.log.maybe_commit(min(message.commit_index, verified))",
        new="        self.log.maybe_commit(min(message.commit_index, self.log.last_index))",
        test=regression(15),
    ),
    Mutant(
        why="commit_index follows whatever it is told, also back",
        file="cluster/raft/log.py",
        old="        if index <= self.commit_index:\n            return False\n",
        new="",
        test=regression(15),
    ),
    Mutant(
        why="a leader that has committed nothing begins a change of members",
        file="cluster/raft/leader/leadership.py",
        old="        if commit_index < self.noop_index:",
        new="        if False:",
        test=regression(16),
        not_swept="a change is joint from its beginning, and a second one beside it is refused besides",
    ),
    Mutant(
        why="a member that was removed still counts",
        file="cluster/raft/state.py",
        old="        self.quorum = Quorum(membership)",
        new="        self.quorum = Quorum(self.memberships._found[0][1])",
        test=regression(17),
    ),
    Mutant(
        why="a change does not ask for a majority of the old members",
        file="cluster/raft/leader/leadership.py",
        old="        step = wanted if wanted.voters == current.voters else joint(current, wanted)",
        new="        step = wanted",
        test=regression(18),
    ),
    Mutant(
        why="the lease is longer than the promises it rests on",
        file="cluster/raft/leader/leadership.py",
        old="        lease_us = self.timing.lease_ms * 1000",
        new="        lease_us = self.timing.lease_ms * 2000",
        test=regression(21),
    ),
    Mutant(
        why="a lease counts before the no-op of its term is committed",
        file="cluster/raft/leader/leadership.py",
        old="self.transfer is not None or self._log.commit_index < self.noop_index:",
        new="self.transfer is not None:",
        test=regression(22),
    ),
    Mutant(
        why="a leader that hears no peer leads on",
        file="cluster/raft/leader/leadership.py",
        old="        return self._node.quorum.value(responded) < cutoff_us",
        new="        return False",
        test=regression(25),
    ),
    Mutant(
        why="a pre-vote is granted although a leader is alive",
        file="cluster/raft/elections.py",
        old=" and not node.is_leader_sticky() and could_lead",
        new=" and could_lead",
        test=regression(25),
    ),
    Mutant(
        why="a transfer is never given up",
        file="cluster/raft/leader/leadership.py",
        old="        if self.transfer is not None and clock.ticked_us >= self.transfer.give_up_ticked_us:",
        new="        if self.transfer is not None and clock.ticked_us < 0:",
        test=regression(26),
        not_swept="the transfer completes when its target is back, and a run limits no outage during a fault",
    ),
    Mutant(
        why="a membership that was cut off with its entry still holds",
        file="cluster/raft/node.py",
        old="        changed = truncated is not None and self.memberships.truncate(truncated)",
        new="        changed = False",
        test=regression(27),
        not_swept="a member that goes by it asks too many: it cannot lead, and others can",
    ),
    Mutant(
        why="a heartbeat is answered with what is in memory",
        file="cluster/raft/node.py",
        old="        index = verified if message.entries else min(verified, log.stable_index)\n",
        new=(
            "        index = verified\n"
            "        if not message.entries:\n"
            "            reply = AppendResponse(self.term, True, index, log.term(index), message.round)\n"
            "            self.messages.append((leader, reply))\n"
            "            return\n"
        ),
        test=regression(31),
    ),
    Mutant(
        why="a node without the data may win",
        file="cluster/raft/log.py",
        old="        return (last_term, last_index) >= (self.last_term, self.last_index)",
        new="        return True",
        test=regression(32),
    ),
    Mutant(
        why="the lease comes back when a transfer is given up, though the successor may still hear of it",
        file="cluster/raft/leader/leadership.py",
        old="            self.lease.void = True  # before the message is sent, and for the rest of this term\n",
        new="",
        test=regression(33),
    ),
)
