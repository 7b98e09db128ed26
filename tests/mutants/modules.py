"""Mutants of the rules for loading engine modules."""

from tests.mutants import Mutant

NODE = "tests/node/test_modules.py::"
MUTANTS = (
    Mutant(
        why="a module is required although a node lacks it",
        file="cluster/node/modules.py",
        old="modules.common(self.installed, *current)",
        new="modules.common(self.installed, *filter(None, current))",
        test=NODE + "test_module_is_loaded_only_once_every_node_of_every_shard_has_it",
    ),
    Mutant(
        why="an engine is fed while it still loads a module",
        file="cluster/shard/replica.py",
        old=" or not self.may_feed()",
        new="",
        test=NODE + "test_restarted_engine_is_fed_only_after_it_has_loaded_the_module",
    ),
    Mutant(
        why="a primary loads a module before its log requires it",
        file="cluster/node/modules.py",
        old="if modules.missing(wanted, self._committed):",
        new="if False:",
        test=NODE + "test_primary_loads_a_module_only_after_its_shard_has_committed_the_requirement",
    ),
    Mutant(
        why="a primary serves with a newer module than its log requires",
        file="cluster/node/modules.py",
        old=" and not modules.missing(self.loaded, self._committed)",
        new="",
        test=NODE + "test_newer_module_is_required_once_it_is_on_a_primary",
    ),
)
