"""A pytest plugin that decides which `make` target runs a test, and reports what a run has left out.

| markers                        | target                  |
|--------------------------------|-------------------------|
| none, or `quick`               | `make test`             |
| `process`                      | `make test-processes`   |
| `e2e` and `feature` or `story` | `make test-features`    |
| `nightly`                      | `make nightly-pure`     |
| `extended`                     | `make nightly-extended` |
| `e2e`                          | `make nightly-nodes`    |

`make test` passes `--quick`. A test that starts a process then fails, unless it is marked `quick`.
That target installs only the extra `test`. A test that imports a package of `dev` is then skipped.
"""

import os
import subprocess
from collections import Counter
from collections.abc import Generator
from functools import cache
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
# The tests in these folders and files get the marker `process`, so `make test` need not import them.
PROCESS_PATHS = {
    TESTS / name
    for name in (
        "cli/test_imports.py",
        "control/local/test_faults.py",
        "control/local/test_launcher.py",
        "control/local/test_processes.py",
        "control/operations/test_failover.py",
        "control/snapshots/imports/test_checks.py",
        "control/snapshots/imports/test_permissions.py",
        "control/snapshots/restore/test_databases.py",
        "control/snapshots/restore/test_expiring_fields.py",
        "control/snapshots/restore/test_import_undo.py",
        "control/snapshots/restore/test_large_values.py",
        "control/snapshots/restore/test_new_cluster.py",
        "control/snapshots/restore/test_running_cluster.py",
        "control/snapshots/restore/test_seeding.py",
        "control/snapshots/test_any_value.py",
        "control/snapshots/test_catalog.py",
        "control/snapshots/test_export_with_modules.py",
        "control/snapshots/test_functions.py",
        "control/snapshots/test_moved_master_key.py",
        "control/snapshots/test_rdb_records.py",
        "control/snapshots/test_without_digest.py",
        "control/snapshots/test_without_proof_keys.py",
        "deploy/kubernetes",
        "deploy/test_files.py",
        "e2e",
        "engine",
        "front/commands/test_key_guard.py",
        "front/commands/test_scripts.py",
        "front/protocol/test_module_commands.py",
        "live/app/test_program.py",
        "live/bench/test_generator.py",
        "live/clients/test_worker.py",
        "live/test_plugin.py",
        "live/test_plugin_plain.py",
        "native/test_client_memory.py",
        "native/test_fatal.py",
        "native/test_lanes.py",
        "native/test_random_events.py",
        "native/test_tracking.py",
        "native/test_translation.py",
        "psync/test_stream_edits.py",
        "runtime/consistency/test_compare.py",
        "runtime/system/test_allocator.py",
        "runtime/system/test_process_setup.py",
        "runtime/test_boot_conditions.py",
        "runtime/test_daily_deadline.py",
        "runtime/test_fork_server.py",
        "runtime/valkey",
        "search/test_definition_comparison.py",
        "search/test_definition_guards.py",
        "search/test_definitions.py",
        "search/test_drop_with_documents.py",
        "search/test_merging.py",
        "search/test_permissions.py",
        "search/test_query_guards.py",
        "search/test_refused_sources.py",
        "search/test_restore_valkey_search.py",
        "search/test_unusual_values.py",
        "search/test_valkey_search.py",
        "service",
        "sim/model/test_differential.py",
        "test_interruption.py",
        "test_setup.py",
        "value_types",
    )
}
# So do the tests that use one of these fixtures.
PROCESS_FIXTURES = {"make_valkey", "valkey"}
# The tests in these get the marker `nightly`. They put whole clusters through faults or long stretches of
# virtual time, or use real files and servers.
LONG_PATHS = {
    TESTS / name
    for name in (
        "cli/sim",
        "cli/testing",
        "control/archive/test_store_faults.py",
        "control/archive/test_stores.py",
        "control/kubernetes/test_hooks.py",
        "control/monitoring/test_cloudwatch_logs.py",
        "control/snapshots/test_create.py",
        "control/snapshots/test_key_rotation.py",
        "control/snapshots/test_store.py",
        "live/faults",
        "live/report",
        "native/test_forwarding.py",
        "native/test_guarantees.py",
        "native/test_log.py",
        "node/migration",
        "node/test_authority.py",
        "node/test_blocked_failover.py",
        "node/test_chaos.py",
        "node/test_client_budgets.py",
        "node/test_client_leftovers.py",
        "node/test_databases.py",
        "node/test_disk_guard.py",
        "node/test_effect_limits.py",
        "node/test_engines.py",
        "node/test_features.py",
        "node/test_grace.py",
        "node/test_invalid_input.py",
        "node/test_large_key_migration.py",
        "node/test_leaders.py",
        "node/test_limits.py",
        "node/test_modules.py",
        "node/test_overload.py",
        "node/test_script_replication.py",
        "node/test_sentinel.py",
        "node/test_sessions.py",
        "node/test_settings.py",
        "node/test_settlement.py",
        "node/test_slot_migration.py",
        "node/test_split_reads.py",
        "node/test_stale_commands.py",
        "node/test_state_commands.py",
        "node/test_ticks.py",
        "raft/test_bootstrap.py",
        "raft/test_chaos.py",
        "router/test_abandoned_commands.py",
        "router/test_addresses.py",
        "router/test_all_commands.py",
        "router/test_connection_state.py",
        "router/test_failovers.py",
        "router/test_layout_changes.py",
        "router/test_logins.py",
        "router/test_sharded.py",
        "router/test_splitting.py",
        "router/test_subscribers.py",
        "runtime/net/test_random_peers.py",
        "sim/checkers/test_app_workloads_random.py",
        "sim/checkers/test_random.py",
        "sim/faults",
        "sim/result",
        "sim/scenario/test_scenario_docs.py",
        "sim/subjects",
        "sim/test_archive.py",
        "sim/test_compare.py",
        "sim/test_convergence.py",
        "sim/test_databases.py",
        "sim/test_definite_errors.py",
        "sim/test_determinism.py",
        "sim/test_features.py",
        "sim/test_followers.py",
        "sim/test_following.py",
        "sim/test_gossip.py",
        "sim/test_gray_failures.py",
        "sim/test_liveness_deadline.py",
        "sim/test_outages.py",
        "sim/test_rare_paths.py",
        "sim/test_regions.py",
        "sim/test_replay.py",
        "sim/test_replica_reader.py",
        "sim/test_routers.py",
        "sim/test_scenario_shrink.py",
        "sim/test_seeds.py",
        "sim/test_settings.py",
        "sim/test_settlement.py",
        "sim/test_shrink.py",
        "sim/test_slow_leader_disk.py",
        "sim/test_stateful_raft.py",
        "sim/test_stateful_shard.py",
        "sim/test_subscribers.py",
        "sim/test_sweep.py",
        "sim/test_wait.py",
        "sim/workloads",
        "testing/test_durability.py",
    )
}
# Tests in these folders run on each kind of engine. Their cases for Redis are `nightly`.
ENGINE_FOLDERS = {TESTS / "engine", TESTS / "runtime" / "valkey", TESTS / "sim" / "model"}
DEV_PACKAGES = {"celery", "glide", "moto", "numpy", "playwright", "redisvl", "requests", "rq"}
OTHER_TARGETS = {
    "test-processes": "start an engine, a command or another process",
    "test-features": "check a feature on real nodes",
    "nightly-pure": "take long",
    "nightly-extended": "repeat a test with further seeds",
    "nightly-nodes": "run on real nodes",
}


def needs_tool(name: str) -> str:
    """Return the reason for skipping a test because `name` is not installed."""
    return f"needs {name}: `make tools` installs it"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="fail the run if a test is skipped")
    parser.addoption("--quick", action="store_true", help="run only the tests of `make test`")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--quick"):
        config.pluginmanager.register(QuickRun(config))


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Add the markers `nightly` and `process` where they follow from other markers, paths or fixtures."""
    for item in items:
        markers = {marker.name for marker in item.iter_markers()}
        paths = _with_parents(item.path)
        params = item.callspec.params if hasattr(item, "callspec") else {}
        uses_redis = item.path.parent in ENGINE_FOLDERS and any(value == "redis" for value in params.values())
        if uses_redis or "extended" in markers:
            item.add_marker("nightly")
        if "quick" in markers:
            continue
        if "e2e" in markers or LONG_PATHS & paths:
            item.add_marker("nightly")
        fixtures = set(getattr(item, "fixturenames", ()))
        boots_engine = "make" in fixtures and params.get("kind") in ("valkey", "redis")
        if boots_engine or fixtures & PROCESS_FIXTURES or PROCESS_PATHS & paths:
            item.add_marker("process")


@cache
def _with_parents(path: Path) -> frozenset[Path]:
    return frozenset([path, *path.parents])


class QuickRun:
    """The rules of `--quick`: which tests run, and that only those marked `quick` may start a process."""

    def __init__(self, config: pytest.Config) -> None:
        self._has_started_process = False
        real_init = subprocess.Popen.__init__

        def init(*args: object, **options: object) -> None:
            self._on_process_start()
            real_init(*args, **options)

        patches = pytest.MonkeyPatch()
        patches.setattr(subprocess.Popen, "__init__", init)
        config.add_cleanup(patches.undo)
        os.register_at_fork(before=self._on_process_start)  # also called for uvloop's subprocesses

    def _on_process_start(self) -> None:
        self._has_started_process = True

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        """Leave out the files that have no quick test, because each worker would import them."""
        paths = _with_parents(collection_path)
        if collection_path.match("test_*.py") and (PROCESS_PATHS & paths or LONG_PATHS & paths):
            return "mark.quick" not in collection_path.read_text(encoding="utf-8") or None
        return None

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if not any(map(item.get_closest_marker, ("nightly", "process")))]

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self) -> None:
        self._has_started_process = False

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None, None, None]:
        yield
        if self._has_started_process and not item.get_closest_marker("quick"):
            pytest.fail(
                "This test or one of its fixtures starts a process, which is too slow for `make test`. Mark "
                "the test with @pytest.mark.process, so that `make test-processes` runs it. For a whole file "
                "or a shared fixture, see PROCESS_PATHS and PROCESS_FIXTURES in tests/support/selection.py.",
                pytrace=False,
            )

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section("tests that other targets run")
        for name, kind in OTHER_TARGETS.items():
            terminalreporter.line(f"make {name:17} runs those that {kind}")


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    report = yield
    if report.failed and (package := _missing_dev_package(str(report.longrepr))):
        report.outcome, report.longrepr = "skipped", (str(collector.path), 0, needs_tool(package))
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo) -> Generator[None, object, object]:
    report = yield
    is_import_error = call.excinfo is not None and call.excinfo.errisinstance(ModuleNotFoundError)
    if is_import_error and (package := _missing_dev_package(str(call.excinfo.value))):
        report.outcome, report.longrepr = "skipped", (str(item.path), 0, needs_tool(package))
    return report


def _missing_dev_package(error: str) -> str:
    return next((name for name in sorted(DEV_PACKAGES) if f"No module named '{name}'" in error), "")


_skipped: Counter[str] = Counter()  # by reason


def pytest_runtest_logreport(report: pytest.TestReport | pytest.CollectReport) -> None:
    if report.skipped and isinstance(report.longrepr, tuple):
        _skipped[report.longrepr[2].removeprefix("Skipped: ")] += 1


pytest_collectreport = pytest_runtest_logreport


def pytest_sessionfinish(session: pytest.Session) -> None:
    is_worker = hasattr(session.config, "workeroutput")
    has_forbidden_skips = _skipped and session.config.getoption("--no-skips") and not is_worker
    if has_forbidden_skips and session.exitstatus == pytest.ExitCode.OK:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if _skipped:
        terminalreporter.section("tests and files that have been skipped")
        for reason, count in _skipped.most_common():
            terminalreporter.line(f"{count:5} skipped: {reason}")
