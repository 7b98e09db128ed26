"""Bugs in the state that a lane or a session keeps between two commands."""

from tests.mutants import Mutant

MUTANTS = (
    Mutant(
        why="a script after a refused batch gets no start offset",
        file="cluster/front/lanes/lane.py",
        old="self._roles_out = 0\n"
        "        self._has_script = self._has_transaction = self._ends_apart = False\n",
        new="self._roles_out = 0\n",
        test="tests/front/lanes/test_refused_batch.py",
    ),
    Mutant(
        why="a command that is dispatched again is answered despite CLIENT REPLY SKIP",
        file="cluster/front/session/pipeline.py",
        old="command\n        self.replies.mode.skips_next = self.replies.mode.skips_current\n",
        new="command\n",
        test="tests/node/test_skipped_replies.py",
    ),
)
