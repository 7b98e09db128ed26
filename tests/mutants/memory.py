"""Mutants of the automatic `maxmemory`."""

from tests.mutants import Mutant

_TESTS = "tests/runtime/valkey/test_memory.py"

MUTANTS = (
    Mutant(
        why="a promotion evicts existing data down to the automatic limit",
        file="cluster/runtime/memory/engine.py",
        old="if is_lower and self._is_primary and self._evicts():",
        new="if False:",
        test=f"{_TESTS}::test_existing_data_above_the_budget_survive_replay_and_promotion",
    ),
    Mutant(
        why="a primary commits a script whose result no replica can hold",
        file="cluster/runtime/memory/engine.py",
        old="self._set_ceiling(budget.ceiling if self._is_primary else None)",
        new="self._set_ceiling(None)",
        test=f"{_TESTS}::test_a_script_above_the_ceiling_ends_the_primary_before_it_has_effects",
    ),
)
