"""Mutants of the guards for adding and removing shards."""

from tests.mutants import Mutant

MUTANTS = (
    Mutant(
        why="a new shard serves the slots that cluster.toml gives it",
        file="cluster/node/first_slots.py",
        old="elif is_new and context.shard.id != context.topology.shards[0].id:",
        new="elif False:",
        test="tests/node/test_first_slots.py",
    ),
    Mutant(
        why="a lost shard does not ask the others which slots have moved",
        file="cluster/node/first_slots.py",
        old="elif is_new and moves.was_lost():",
        new="elif False:",
        test="tests/node/test_first_slots.py",
    ),
    Mutant(
        why="an edited cluster.toml replaces the logged owners",
        file="cluster/node/node.py",
        old="self.roster.set_first_owners(record.first_owners)",
        new="pass",
        test="tests/node/test_first_slots.py",
    ),
    Mutant(
        why="a shard records a slot that it has never received",
        file="cluster/slot_moves/context.py",
        old="self.shard_map.ownership.without(self.unclaimed)",
        new="self.shard_map.ownership",
        test="tests/node/test_first_slots.py",
    ),
    Mutant(
        why="a shard id is reserved twice",
        file="cluster/node/shard_changes.py",
        old="    if shard in record.reserved_ids:",
        new="    if False:",
        test="tests/node/test_shard_changes.py",
    ),
    Mutant(
        why="a shard that owns slots is closed",
        file="cluster/node/shard_changes.py",
        old="check_has_no_slots(context.shard_map, shard)",
        new="pass",
        test="tests/node/test_shard_changes.py",
    ),
    Mutant(
        why="a closed shard gets slots",
        file="cluster/slot_moves/manager.py",
        old="if to in self.record.closed:",
        new="if False:",
        test="tests/node/test_shard_changes.py",
    ),
    Mutant(
        why="the target of a move forgets which shards are closed",
        file="cluster/slot_moves/target.py",
        old="record.closed | offer.closed",
        new="record.closed",
        test="tests/node/test_shard_changes.py",
    ),
    Mutant(
        why="a move continues after a shard was closed",
        file="cluster/slot_moves/source.py",
        old="self._ledger.record.closed != self._closed",
        new="False",
        test="tests/node/test_shard_changes.py",
    ),
    Mutant(
        why="a shard is deleted before every owner has closed it",
        file="cluster/operations/shards.py",
        old="if not unseen:",
        new="if True:",
        test="tests/operations/test_removals.py",
    ),
    Mutant(
        why="a shard waits for ever for the end of a move whose source was removed",
        file="cluster/slot_moves/target.py",
        old="self._host.is_removed(source) and",
        new="False and",
        test="tests/operations/test_removals.py",
    ),
)
