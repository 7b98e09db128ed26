"""Runs the commands of the README and the tutorial as they are written, and compares their output."""

import shutil
from pathlib import Path

import pytest

from azimuth.cluster.control.local.up import free_base_port
from tests.support.console_examples import Shell, examples, matches, saved_files
from tests.support.programs import free_port

pytestmark = pytest.mark.process

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
TUTORIAL = (ROOT / "docs" / "tutorial.md").read_text(encoding="utf-8")
TUTORIAL_CLUSTER, _, TUTORIAL_SCENARIO = TUTORIAL.partition("Run a scenario\n")
AZS = ["az-a", "az-b", "az-c"]

needs_redis_cli = pytest.mark.skipif(shutil.which("redis-cli") is None, reason="redis-cli is not installed")


@needs_redis_cli
@pytest.mark.e2e
@pytest.mark.feature("tutorial")
def test_tutorial_commands_print_what_the_tutorial_shows(short_path: Path) -> None:
    steps = examples(TUTORIAL_CLUSTER)
    assert len(steps) > 10
    port = free_base_port(1, 2, AZS)
    with Shell(short_path, {18001 + n: port + n for n in range(3)}) as shell:
        for step in steps:
            shell.check(step)


@needs_redis_cli
@pytest.mark.e2e
def test_readme_commands_print_what_the_readme_shows(short_path: Path) -> None:
    for name, text in saved_files(README).items():
        (short_path / name).write_text(text, encoding="utf-8")
    steps = examples(README)
    assert steps[0].command == "azimuth up"
    steps[0].command += " --port 7001"  # the default, written out so that the shell replaces it
    with Shell(short_path, {7001: free_base_port(3, 2, AZS), 6379: free_port()}) as shell:
        for step in steps:
            shell.check(step)
    assert (short_path / "out" / "zone.html").exists()


def test_tutorial_scenario_is_the_one_that_the_readme_test_runs() -> None:
    assert saved_files(TUTORIAL_SCENARIO) == {"zone.toml": saved_files(README)["zone.toml"]}
    [step] = examples(TUTORIAL_SCENARIO)
    assert step in examples(README)


@pytest.mark.parametrize(
    ("shown", "printed", "is_match"),
    [
        ("3 nodes serve after 3.6 s\n…\n", "3 nodes serve after 11.0 s\ntry it\n", True),
        ("3 nodes serve after 3.6 s\n", "2 nodes serve after 3.6 s\n", False),
        ("…\n0 lost of 738 checked writes\n", "Held. 1 lost of 738 checked writes\n", False),
        ("az-a primary    2   0   0   0\n", "az-a replica 3 61 61 0\n", True),
        ("az-a primary    2   0   0   0\n", "az-a dead - - - -\n", False),
        ("OK\n", "OK\nand more\n", False),
    ],
)
def test_only_varying_parts_of_the_output_are_ignored(shown: str, printed: str, is_match: bool) -> None:
    assert matches(shown, printed) == is_match
