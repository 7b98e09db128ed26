"""Mutants of the handling of modules' commands, and of the digests and checks of their values."""

from tests.mutants import Mutant

DIGEST = "cluster/runtime/valkey/module_digest.py"
COMPARE = "cluster/runtime/consistency/compare.py"
RULES = "cluster/access/acl_rules.py"
DIGEST_TESTS = "tests/engine/test_module_digest.py"
SEES_DIFFERENCE = f"{DIGEST_TESTS}::test_digest_and_check_see_a_difference_that_the_engine_does_not"
TABLE_TESTS = "tests/front/protocol/test_module_commands.py"
RIGHTS = f"{TABLE_TESTS}::test_access_string_means_what_it_does_for_other_commands"
DETERMINISM_TESTS = "tests/engine/test_module_determinism.py"

MUTANTS = (
    Mutant(
        why="a snapshot's digest covers only the header of a filter",
        file="cluster/runtime/valkey/module_digest.lua",
        old="until cursor == 0\n",
        new="until true\n",
        test=SEES_DIFFERENCE,
    ),
    Mutant(
        why="a snapshot's digest omits the values of modules",
        file=DIGEST,
        old="int(engine_digest, 16) ^ int(module_digest, 16)",
        new="int(engine_digest, 16)",
        test=SEES_DIFFERENCE,
    ),
    Mutant(
        why="a float that changes when it is loaded stops all snapshots",
        file="cluster/runtime/valkey/module_digest.lua",
        old="local hash = dumped(copy)",
        new="local hash = dumped(key)",
        test=f"{DIGEST_TESTS}::test_whatever_clients_store_loads_with_the_digest_that_was_saved",
    ),
    Mutant(
        why="the check compares small values of modules by the engine's digest only",
        file=COMPARE,
        old="if self._members.has_modules else {}",
        new="if False else {}",
        test=SEES_DIFFERENCE,
    ),
    Mutant(
        why="the check ignores the floats of a document",
        file="cluster/value_types/json_numbers.py",
        old="abs(one - other) >",
        new="0 >",
        test=SEES_DIFFERENCE,
    ),
    Mutant(
        why="an update that fails halfway changes the primary only",
        file="cluster/front/rules/lua/rewrites/json_log_failure.lua",
        old="if type(document) == 'string' and",
        new="if false and",
        test=f"{DETERMINISM_TESTS}::test_update_that_fails_halfway_reaches_the_replica",
    ),
    Mutant(
        why="JSON.MGET returns documents that the user may not read",
        file="cluster/front/rules/lua/rewrites/json_mget.lua",
        old="if #words < 4 then return run(unpack(words)) end",
        new="if true then return run(unpack(words)) end",
        test=RIGHTS,
    ),
    Mutant(
        why="a user with a read-only key pattern may write documents",
        file=RULES,
        old="if allowed and spec.family and spec.is_read",
        new="if allowed and spec.family",
        test=RIGHTS,
    ),
)
