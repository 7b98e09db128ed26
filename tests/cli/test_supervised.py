"""Every command has a stated behaviour under a supervisor. tests/e2e/test_supervised_hosts.py runs them."""

import click
import pytest

from azimuth.cli.commands import apply_policy, cli, leaves
from azimuth.cli.policies import POLICIES, Support


def test_command_without_a_policy_cannot_be_loaded() -> None:
    with pytest.raises(AssertionError, match=r"`azimuth shard new` needs a row in cli/policies\.py"):
        apply_policy("shard new", click.Command("new"))


def test_every_command_works_under_a_supervisor_or_refuses() -> None:
    commands = dict(leaves("", cli))
    assert commands.keys() == POLICIES.keys()
    for name, command in commands.items():
        if POLICIES[name].support is not Support.OFFLINE:
            assert "directory" in [parameter.name for parameter in command.params], name
