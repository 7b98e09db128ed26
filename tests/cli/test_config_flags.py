"""Test that every declared flag reaches cluster.toml from each command that has it."""

import json
from dataclasses import asdict

import pytest
from click.testing import CliRunner

from azimuth.cli.cluster import lifecycle
from azimuth.cli.commands import cli
from azimuth.cli.snapshot import import_files
from azimuth.cli.snapshot.restore import wanted_cluster
from azimuth.cluster.control.local import up
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.service.operations import options_of
from azimuth.cluster.system.config import KEYS, load, save

FLAGGED = [key for key in KEYS if key.option.flag]
STORE = "s3://backups/azimuth"


def other_value(key):
    """Return a valid value of `key` that is not its default."""
    if key.name == "store":
        return STORE
    guesses = {bool: [True], str: ["other"]}.get(key.kind) or [key.default + step for step in (1, -1, 100)]
    check = key.option.check or (lambda value: None)
    return next(value for value in key.choices or guesses if value != key.default and not check(value))


def arguments(key):
    given = [key.flag_name] if key.kind is bool else [key.flag_name, str(other_value(key))]
    return [*given, "--plain"] if key.name == "sentinel_master_name" else given


@pytest.fixture
def options_given(monkeypatch, tmp_path):
    """A function that returns the UpOptions that a command line produces, without starting a cluster."""
    seen = []

    def record(options):
        seen.append(options)
        raise ConfigError("recorded")

    monkeypatch.setattr(lifecycle, "bring_up", lambda launcher, options, on_progress: record(options))
    monkeypatch.setattr(import_files, "wanted_cluster", lambda *given: record(wanted_cluster(*given)))
    monkeypatch.setattr(up, "check_ports_free", lambda config: None)
    monkeypatch.setattr(up, "try_engine", lambda engine, modules: None)
    (tmp_path / "dump.rdb").touch()

    def run(command, words):
        start = ["up"] if command == "up" else ["snapshot", "import", str(tmp_path / "dump.rdb")]
        result = CliRunner().invoke(cli, [*start, "--dir", str(tmp_path / "new"), *words])
        assert str(result.exception) == "recorded", result.output
        return seen.pop()

    return run


def test_flag_names_are_unique() -> None:
    assert len({key.flag_name for key in FLAGGED}) == len(FLAGGED)


@pytest.mark.process
@pytest.mark.parametrize(
    ("key", "command"),
    [pytest.param(k, c, id=f"{c} {k.flag_name}") for k in FLAGGED for c in k.option.flag.commands],
)
def test_flag_is_written_to_the_file(key, command, options_given, tmp_path) -> None:
    path = tmp_path / "cluster.toml"
    if command == "node plan":
        hosts = ["a=127.0.0.1", "b=127.0.0.2", "c=127.0.0.3"]
        result = CliRunner().invoke(cli, ["node", "plan", *hosts, "--store", STORE, *arguments(key)])
        path.write_text(result.stdout)
    else:
        save(up.plan(options_given(command, arguments(key))), path)
    assert load(path).value_of(key) == other_value(key)


@pytest.mark.process
@pytest.mark.parametrize("key", [k for k in FLAGGED if "up" in k.option.flag.commands], ids=lambda k: k.name)
def test_flag_that_contradicts_an_existing_cluster_is_refused(key, options_given) -> None:
    options = options_given("up", arguments(key))
    up.check_agrees(up.plan(options), options)
    without = up.plan(up.UpOptions(plain=key.name == "sentinel_master_name"))
    with pytest.raises(ConfigError, match=f"this cluster has {key.flag_name} "):
        up.check_agrees(without, options)


def test_service_reads_the_options_of_stored_jobs() -> None:
    options = up.UpOptions.from_arguments(plain=True, sentinel_master_name="jobs")
    assert options_of(json.loads(json.dumps(asdict(options)))) == options
    assert options_of({"plain": True, "sentinel_master_name": "jobs", "modules": []}) == options  # of 0.3.0


@pytest.mark.process
@pytest.mark.parametrize("words", [[], ["--shards", "1"]])
def test_repeating_a_killed_import_names_the_cleanup(options_given, tmp_path, words) -> None:
    launcher = Launcher(tmp_path / "killed")
    launcher.create(up.plan(up.UpOptions(shards=1)), restoring=True)
    command = ["snapshot", "import", str(tmp_path / "dump.rdb"), "--dir", str(launcher.directory), *words]
    assert "`azimuth down --wipe` removes it" in str(CliRunner().invoke(cli, command).exception)
