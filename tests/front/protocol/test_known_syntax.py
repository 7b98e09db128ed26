"""The commands whose arguments Azimuth reads have the syntax for which their handlers were written.

known_syntax.txt has a line for each form that the supported engines document: the command's name, its arity
and its arguments. If a new engine's form is missing, make every handler of the command keep or refuse the new
arguments, in Python, C and Lua. Only then add the line.
"""

import ast
from functools import cache
from pathlib import Path

import pytest

from azimuth.cluster import access, front, migration, node, router, search
from azimuth.cluster.front.commands import command_info, scripts
from azimuth.cluster.front.commands.cursors import CURSOR_AT
from azimuth.cluster.front.protocol import command_sets, command_table
from azimuth.cluster.front.protocol.command_table import Disposition, policy
from azimuth.cluster.front.protocol.known_arities import KNOWN_ARITIES
from azimuth.cluster.front.rules import rule_table
from azimuth.cluster.front.session import slow_log
from azimuth.cluster.router.keyless import LISTING_ALL_SHARDS, ON_ALL_SHARDS
from azimuth.cluster.router.splitting import SPLIT_COMMANDS
from tests.support.stock_engine import conda_valkey_binary, redis8_binary, stock_engine, valkey_binary

KNOWN_FORMS = Path(__file__).with_name("known_syntax.txt").read_text(encoding="utf-8").splitlines()
# These have no optional arguments today, but need no entry in KNOWN_ARITIES: their Lua passes a longer call
# on to the engine.
KEEP_MORE_ARGUMENTS = {"hincrby", "hincrbyfloat", "rename", "renamenx"}


def compared_with_a_name(source):
    """Yield the strings with which `source` compares a variable or an attribute `name` or `full_name`."""
    for each in ast.walk(ast.parse(source)):
        if isinstance(each, ast.Compare):
            subject, values = each.left, each.comparators
        elif isinstance(each, ast.Match):
            subject, values = each.subject, [case.pattern for case in each.cases]
        else:
            continue
        if getattr(subject, "attr", getattr(subject, "id", "")) in ("name", "full_name"):
            parts = (part for value in values for part in ast.walk(value))
            yield from (part.value for part in parts if isinstance(getattr(part, "value", None), str))


@cache
def interpreted_commands():
    """Return the full names of the commands that a node or a router answers, rewrites, splits or merges."""
    names = {
        *command_table.LOCAL,
        *command_table.TRANSACTION,
        *command_table.PUBSUB,
        *command_table.BLOCKING,
        *command_table.CHANGING,
        *command_table._KEY_FINDERS,
        *(name for names in vars(command_sets).values() if isinstance(names, frozenset) for name in names),
        *(name for rule in rule_table.RULES for name in rule.commands),
        *scripts.ABOUT_SCRIPTS,
        *command_info.DESCRIBING,
        *slow_log.LOGS,
        *CURSOR_AT,
        *ON_ALL_SHARDS,
        *LISTING_ALL_SHARDS,
        *SPLIT_COMMANDS,
    }
    # Some handlers are chosen by a comparison instead of a table.
    for package in (access, front, migration, node, router, search):
        for path in Path(package.__file__).parent.rglob("*.py"):
            if 'name == "' in (source := path.read_text(encoding="utf-8")) or "name in (" in source:
                names.update(compared_with_a_name(source))
    return {name for name in names if policy(name)[0] is not Disposition.REFUSED}


def syntax_of(argument):
    """Format an argument of COMMAND DOCS with its type instead of its name, which engines change freely."""
    kind, inner = argument[b"type"].decode(), [syntax_of(each) for each in argument.get(b"arguments", ())]
    value = {"pure-token": "", "oneof": f"({'|'.join(inner)})", "block": " ".join(inner)}.get(kind, kind)
    text = f"{argument.get(b'token', b'').decode().upper()} {value}".strip()
    flags = argument.get(b"flags", ())
    text += "..." if b"multiple" in flags else ""
    return f"[{text}]" if b"optional" in flags else text


def documented_forms(binary):
    """Return an engine's lines for known_syntax.txt."""
    with stock_engine(binary) as engine, engine.connect() as connection:
        connection.call(b"HELLO", b"3")
        entries, docs = connection.call(b"COMMAND"), connection.call(b"COMMAND", b"DOCS")
    arities = {each[0]: each[1] for entry in entries for each in (entry, *entry[9])}
    docs |= {name: each for parent in docs.values() for name, each in parent.get(b"subcommands", {}).items()}
    return sorted(
        " ".join([name.decode(), str(arities[name]), *map(syntax_of, doc.get(b"arguments", ()))])
        for name, doc in docs.items()
        if name.decode() in interpreted_commands()
    )


@pytest.mark.process
@pytest.mark.parametrize("find_binary", [valkey_binary, conda_valkey_binary, redis8_binary])
def test_engine_documents_no_unknown_argument(find_binary):
    if (binary := find_binary()) is None:
        pytest.skip("needs this engine: run `make valkey redis8`")
    forms = documented_forms(binary)
    assert {"exec", "client|kill", "config|get", "scan"} <= {form.split()[0] for form in forms}
    assert [form for form in forms if form not in KNOWN_FORMS] == []


def test_each_command_without_optional_arguments_has_a_known_arity():
    arities = {name: int(arity) for name, arity, *_ in map(str.split, KNOWN_FORMS) if int(arity) > 0}
    assert {name: arities[name] for name in arities.keys() - KEEP_MORE_ARGUMENTS} == KNOWN_ARITIES


def test_no_known_form_is_left_over():
    assert {form.split()[0] for form in KNOWN_FORMS} <= interpreted_commands()
