"""Bugs in the node and its client front that the simulator must find."""

# ruff: noqa: E501 (the quotes are whole lines of the product)

from tests.mutants import Mutant, regression

MUTANTS = (
    Mutant(
        why="a write that was under way is answered as if it had not happened",
        file="cluster/front/session/reply_queue.py",
        old="    return in_doubt if entry is Effect.WRITE else try_again",
        new="    return try_again",
        test=regression(23),
    ),
    Mutant(
        why="a transaction that was under way is answered as if it had not happened",
        file="cluster/front/session/transaction_commands.py",
        old="self._replies.add(Effect.WRITE if transaction.has_effects else Effect.READ)",
        new="self._replies.add(Effect.READ)",
        test=regression(23),
    ),
    Mutant(
        why="an expiry without a client never gets into the log",
        file="cluster/node/clients/lanes.py",
        old="        if self._context.replica.batcher.wants_boundary:",
        new="        if False:",
        test=regression(28),
    ),
    Mutant(
        why="followers hear of a committed file only from the next leader",
        file="cluster/node/node.py",
        old="        for to, message in self.raft.final_heartbeats():",
        new="        for to, message in ():",
        test=regression(42),
        not_swept="it only costs time",
    ),
    Mutant(
        why="the parser forgets an oversized command when a read ends inside it, and executes its data",
        file="cluster/front/protocol/resp.py",
        old="            self._buffer += data\n\n    def next(",
        new="            self._state = self._state if self._buffer else _COMMAND\n            self._buffer += data\n\n    def next(",
        test=regression(43),
    ),
    Mutant(
        why="MULTI times out, and the queued commands run one by one",
        file="cluster/front/session/dispatcher.py",
        old="if _takes_effect_anyway(command, transaction):",
        new='if name != "multi" and _takes_effect_anyway(command, transaction):',
        test=regression(43),
    ),
    Mutant(
        why="a transaction runs although its WATCH was refused",
        file="cluster/front/session/watch.py",
        old="return self.is_lost or bool(self._refused_keys)",
        new="return self.is_lost",
        test=regression(43),
    ),
    Mutant(
        why="commands behind a refused SELECT or AUTH run in the old state",
        file="cluster/front/session/dispatcher.py",
        old="        elif name in STATE_COMMANDS:\n",
        new="        elif False:\n",
        test=regression(43),
    ),
)
