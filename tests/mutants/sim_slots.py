"""Bugs in slot moves and routing that the simulator must find."""

# ruff: noqa: E501 (the quotes are whole lines of the product)

from tests.mutants import Mutant, regression

MUTANTS = (
    Mutant(
        why="a node believes the first leader of a shard for ever",
        file="cluster/shard/routing/shard_map.py",
        old="        if known is None or term > known.term:",
        new="        if known is None:",
        test=regression(34),
    ),
    Mutant(
        why="the target serves before the source has committed that it gives the slot away",
        file="cluster/slot_moves/context.py",
        old="        return self.change(ownership=given, leftovers=self.record.leftovers | slots)",
        new=(
            "        self.host.broadcast(SlotUpdate(given.encode()))\n"
            "        return self.change(ownership=given, leftovers=self.record.leftovers | slots)"
        ),
        test=regression(35),
    ),
    Mutant(
        why="a replica shows a slot that has come before its engine has the keys",
        file="cluster/slot_moves/manager.py",
        # A received slot is also held while its keys are hidden, so the change removes both guards.
        old="            held |= self._behind[0]\n        held |= self.host.hidden_owned_slots",
        new="            held |= frozenset()",
        test=regression(35),
        not_swept="few runs read from replicas, and a slot has to come back to one that had shown it before",
    ),
    Mutant(
        why="a slot is copied while older commands for it are still on their way to the engine",
        file="cluster/slot_moves/source.py",
        old="settling = host.settle(self.slots, on_settled)",
        new="settling = host.settle(self.slots, on_settled); settled.append(True)",
        test=regression(36),
        not_swept="a command has to take longer to reach the engine than the later reads of the copy",
    ),
    Mutant(
        why="a key whose effect does not name it stays behind when its slot moves",
        file="cluster/slot_moves/writes.py",
        old="effect[1:] if keys is None",
        new="[] if keys is None",
        test=regression(36),
        not_swept="it takes engines of two versions and a write in the moment before the copy: one seed in thousands",
    ),
    Mutant(
        why="clients go on writing to a slot that is being copied away",
        file="cluster/slot_moves/manager.py",
        old="            held |= self.export.slots",
        new="            held |= frozenset()",
        test=regression(35),
    ),
    Mutant(
        why="the source gives a slot away before the target has committed all of its keys",
        file="cluster/slot_moves/requests.py",
        old="        while self._unanswered:\n            yield None\n",
        new="        while 1 in self._unanswered:\n            yield None\n",
        test=regression(36),
    ),
    Mutant(
        why="what a move that was given up has left behind is not deleted",
        file="cluster/slot_moves/cleanup.py",
        old="keys = keys_in(self.slots,",
        new="keys = keys_in(frozenset(),",
        test=regression(37),
    ),
    Mutant(
        why="the source does not delete the keys that it has given away",
        file="cluster/slot_moves/copier.py",
        old="        self.names.add(keys)\n        self._host",
        new="        self._host",
        test="tests/node/test_slot_copy_under_writes.py::test_source_is_scanned_once_unless_the_names_need_too_much_memory",
    ),
    Mutant(
        why="a slot is taken again before the leftovers of the last time are gone",
        file="cluster/slot_moves/target.py",
        old="        elif record.incoming is None and not record.leftovers & offer.slots:",
        new="        elif record.incoming is None:",
        test=regression(37),
    ),
)
