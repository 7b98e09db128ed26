"""The lists of commands in help pages."""

import re

import click
import pytest
from click.testing import CliRunner

from azimuth.cli.commands import SECTIONS, SUMMARIES, cli

GROUPS = [(), *((name,) for name, command in cli.commands.items() if isinstance(command, click.Group))]


def help_of(*path, width=100):
    return CliRunner().invoke(cli, [*path, "--help"], terminal_width=width).output


def test_every_visible_command_is_in_exactly_one_section():
    listed = [name for names in SECTIONS.values() for name in names]
    assert sorted(listed) == sorted(name for name, command in cli.commands.items() if not command.hidden)
    assert re.findall(r"^(\w.*):$", help_of(), re.M) == ["Options", *SECTIONS]


def test_each_listed_summary_is_the_first_sentence_of_the_commands_help():
    assert {name: cli.commands[name].get_short_help_str() for name in SUMMARIES} == SUMMARIES


@pytest.mark.parametrize("path", GROUPS, ids=" ".join)
def test_no_summary_is_cut_off_on_a_narrow_terminal(path):
    group = cli.commands[path[0]] if path else cli
    shown = "".join(help_of(*path, width=60).split())
    for command in group.commands.values():
        first_sentence = re.split(r"\.\s", command.help + " ")[0]
        assert command.hidden or "".join(first_sentence.split()) in shown
