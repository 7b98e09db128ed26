"""The command line imports only what the command needs."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.process

MINIMAL = {
    "azimuth",
    "azimuth.cli",
    "azimuth.cli.commands",
    "azimuth.cli.terminal",
    "azimuth.cluster",
    "azimuth.cluster.errors",
}
PROGRAM = """
import atexit, runpy, sys
atexit.register(lambda: print(*sys.modules, file=sys.__stderr__))
runpy.run_module("azimuth.cli.main", run_name="__main__")
"""


def output_and_modules(*arguments, **variables):
    """Run `azimuth` in a new process, and return its output and the names of all modules that it imported."""
    command = [sys.executable, "-c", PROGRAM, *arguments]
    result = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)
    return result.stdout, set(result.stderr.splitlines()[-1].split())


def completion_of(word):
    return {"_AZIMUTH_COMPLETE": "bash_complete", "COMP_WORDS": f"azimuth {word}", "COMP_CWORD": "1"}


@pytest.mark.parametrize(
    ("arguments", "variables", "expected"),
    [
        (["--version"], {}, "azimuth 0."),
        (["--help"], {}, "Stop every node"),
        ([], completion_of("co"), "plain,commands\nplain,cost\n"),
        ([], completion_of("--v"), "plain,--version\n"),
    ],
)
def test_version_help_and_completion_of_a_command_import_no_command(arguments, variables, expected):
    output, modules = output_and_modules(*arguments, **variables)
    assert expected in output
    assert {name for name in modules if name.startswith("azimuth")} == MINIMAL
    assert not modules & {"asyncio", "grpc", "rich"}


def test_status_imports_neither_a_node_nor_the_test_tools():
    output, modules = output_and_modules("status", "--help")
    assert "--watch" in output
    unneeded = ("node.node", "node.context", "shard.replica", "front.session", "sim", "live", "service")
    assert not modules & {f"azimuth.cluster.{name}" for name in unneeded}


def test_router_imports_none_of_the_operators_code():
    output, modules = output_and_modules("router", "--help")
    assert "--read-from" in output
    assert not modules & {"azimuth.cluster.control", "azimuth.cluster.operations", "google.protobuf", "rich"}
