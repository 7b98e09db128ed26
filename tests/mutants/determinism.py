"""Bugs that let a replica execute a write differently from its primary."""

from tests.mutants import Mutant

_TESTS = "tests/engine/test_determinism.py"
_CALLS = "tests/engine/test_script_calls.py"
_SAME_DATA = f"{_TESTS}::test_commands_that_depend_on_the_process_give_the_replica_the_same_data"

MUTANTS = (
    Mutant(
        why="SORT … STORE is logged as a command, and each replica orders ties by its own hash seed",
        file="cluster/front/rules/lua/rewrites/sort.lua",
        old="(seen.field or seen.by and seen.alpha)",
        new="seen.field",
        test=f"{_SAME_DATA}[direct]",
    ),
    Mutant(
        why="a hash command is logged with a field that is expired but not yet removed",
        file="cluster/front/rules/lua/rewrites/live_fields.lua",
        old="redis.pcall('hexists', words[2], words[at]) == 1",
        new="true",
        test=f"{_SAME_DATA}[direct]",
    ),
    Mutant(
        why="a replica copies hash fields that the primary's COPY has left out",
        file="cluster/front/rules/lua/rewrites/copy.lua",
        old="if #fields == redis.call('hlen', from) then",
        new="if true then",
        test=f"{_TESTS}::test_random_writes_leave_the_replica_equal_to_the_primary[valkey-0]",
    ),
    Mutant(
        why="calls in scripts are not rewritten",
        file="cluster/front/rules/key_guard.py",
        old="checks.append(determinism.CHECK_IN_SCRIPT)",
        new="pass",
        test=f"{_SAME_DATA}[script]",
    ),
    Mutant(
        why="the delivery counts of entries that are read again are not logged",
        file="cluster/front/rules/lua/rewrites/delivery_counts.lua",
        old="if #ids > 1 then",
        new="if false then",
        test="tests/engine/test_delivery_counts.py::"
        "test_replica_has_the_counts_of_entries_that_were_read_again[valkey-direct]",
    ),
    Mutant(
        why="a script's set_repl keeps its writes out of the log",
        file="cluster/front/rules/lua/script/replace_api.lua",
        old=" real.redis.set_repl(real.redis.REPL_ALL)",
        new="",
        test=f"{_CALLS}::test_write_after_set_repl_reaches_the_replica[valkey-EVAL]",
    ),
    Mutant(
        why="a script that names set_repl keeps the engine's function",
        file="cluster/front/rules/key_guard.py",
        old="(?!set_repl\\b|",
        new="(?!",
        test=f"{_CALLS}::test_write_after_set_repl_reaches_the_replica[valkey-FCALL]",
    ),
    Mutant(
        why="a script copies a key into a database that no client can read",
        file="cluster/front/rules/lua/refusals/hidden_database.lua",
        old="if option == 'db' and",
        new="if false and",
        test=f"{_CALLS}::test_forbidden_call_changes_nothing_however_it_is_reached[valkey-call-EVAL]",
    ),
    Mutant(
        why="a FILTER indexes a document without its field after a load, but not in the first scan",
        file="cluster/search/queries/definition_store.py",
        old="change = change._replace(words=with_exact_filter(change.words))",
        new="pass",
        test="tests/search/test_exact_filters.py::test_missing_field_has_one_meaning",
    ),
    Mutant(
        why="a batch is logged with the items that a full valkey-bloom filter has rejected",
        file="cluster/front/rules/lua/rewrites/valkey_bloom_items.lua",
        old="math.min(room_in(words[2]), 4000)",
        new="4000",
        test="tests/engine/test_valkey_bloom.py",
    ),
    Mutant(
        why="members on different platforms form one shard",
        file="cluster/runtime/net/peer_transport.py",
        old="platform=self.platform,",
        new="",
        test="tests/runtime/net/test_peer_transport.py::"
        "test_members_whose_engines_run_on_different_platforms_refuse_each_other",
    ),
    Mutant(
        why="a migration follows a source that replicates expiring hash fields wrongly",
        file="cluster/migration/commands/preflight.py",
        old="if problem := primary.wrong_fields_problem:",
        new="if problem := None:",
        test="tests/migration/commands/test_preflight.py",
    ),
)
