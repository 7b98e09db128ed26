"""Finds the commands that an engine lets write, and draws examples that really change something.

The core commands come from the templates in tests/engine/random_writes.py. A stock server tries each draw, so
an example that fails or has no effect is never returned.
"""

import hashlib
import itertools
import random
import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from typing import Any, Final, NamedTuple

from azimuth.cluster.front.protocol.resp import encode_command
from tests.compat.conversations import Words
from tests.compat.data_set import CHANNEL, DataSet, parsed
from tests.compat.servers import Address, Connection
from tests.engine import random_writes

FIRST_TAG: Final = "{b}"  # in the first of two shards
SECOND_TAG: Final = "{a}"
DATABASES: Final = (0, 1, 2, 3)  # those that examples use in a plain cluster
DRAWS_MAX: Final = 1000


class Template(NamedTuple):
    """A command with its context. In each field, `@` begins a key of the first shard, `%` begins one of the
    second, and `<name>` is the name of a library or index. Commands are separated by `|`."""

    command: str
    setup: str = ""  # in addition to the lines of `_SETUP` that create the command's keys
    query: str = ""  # shows an effect that is in no key
    dump: str = ""  # the reply to the last of these commands replaces `<dump>`
    is_settled: bool = True  # False: it changes more than data (docs/reference/exactly-once.md)
    wake: str = ""  # if set, the command blocks until another client runs these commands


class Example(NamedTuple):
    """A command that has an effect after `setup` and `wake`. It shares no key or name with another
    example."""

    command: Words
    setup: list[Words]
    queries: list[Words]
    name: str  # a part of the name of each of its keys, libraries and indexes
    is_settled: bool
    wake: list[Words]  # if there are any, the command blocks until another client runs them

    def command_names(self) -> set[str]:
        """Return the command's name, as that of a simple command and as that of a subcommand."""
        return {b"|".join(self.command[:count]).lower().decode("latin-1") for count in (1, 2)}


_SCRIPT: Final = "return redis.call('INCRBY', KEYS[1], 7)"
_DIGEST: Final = hashlib.sha1(_SCRIPT.encode()).hexdigest()
_LOAD: Final = (
    f"FUNCTION LOAD \"#!lua name=<name>\nredis.register_function('<name>', function(KEYS) {_SCRIPT} end)\""
)
_LIBRARY: Final = "FUNCTION LIST LIBRARYNAME <name>"
_INDEX: Final = "FT.CREATE <name> PREFIX 1 @document SCHEMA a TAG"
_MANY_ITEMS: Final = " ".join(map(str, range(20)))
_ALIAS: Final = "FT.ALIASADD <name>alias <name>"

_SETUP: Final = [
    """JSON.SET @j1 $ '{"a":[1,2,3],"n":2,"s":"x","t":true}'""",
    "BF.ADD @bf a",
    "CF.ADD @cf a",
    "CMS.INITBYDIM @m1 8 2",
    "CMS.INITBYDIM @m2 8 2",
    "CMS.INCRBY @m2 a 3",
    "FT.SUGADD @su word 1",
]
_MODULE_COMMANDS: Final = """
JSON.SET @j1 $.new 1 NX|JSON.MSET @j1 $.n 5 @j2 $ 1|JSON.MERGE @j1 $.n 7|JSON.DEL @j1 $.a[0]
JSON.FORGET @j1 $.a[0]|JSON.CLEAR @j1 $.a|JSON.TOGGLE @j1 $.t|JSON.NUMINCRBY @j1 $.n 2
JSON.NUMMULTBY @j1 $.a[*] 2|JSON.NUMPOWBY @j1 $.n 2|JSON.STRAPPEND @j1 $.s '"y"'|JSON.ARRAPPEND @j1 $.a 4
JSON.ARRINSERT @j1 $..a 0 4|JSON.ARRPOP @j1 $.a|JSON.ARRTRIM @j1 $.a 1 5
BF.RESERVE @new 0.01 10|BF.ADD @bf b|BF.MADD @bf a b|BF.INSERT @new CAPACITY 10 ITEMS a b
CF.RESERVE @new 8|CF.ADD @cf a|CF.ADDNX @cf b|CF.DEL @cf a|CF.INSERT @cf ITEMS a b|CF.INSERTNX @cf ITEMS a b
CMS.INITBYDIM @new 8 2|CMS.INITBYPROB @new 0.25 0.25|CMS.INCRBY @m1 a 2|CMS.MERGE @m1 2 @m1 @m2
FT.SUGADD @su word 2 INCR|FT.SUGDEL @su word
"""
# Each of these adds enough for a second execution, which would therefore change the data.
_PUSH: Final = "RPUSH @one a b c d e"
_ADD_SCORES: Final = "ZADD @one 1 a 2 b 3 c 4 d 5 e"
_ADD_ENTRIES: Final = "XADD @one 1-0 f v|XADD @one 2-0 f v"
_GROUP: Final = "XGROUP CREATE @one g $ MKSTREAM"
_BLOCKING: Final = [
    Template("BLPOP @none @one 0", wake=_PUSH),
    Template("BLPOP @one 100000", "RPUSH @two a b", wake="RENAME @two @one"),
    Template("BRPOP @one 100000", wake=_PUSH),
    Template("BRPOP @one 0", wake="EVAL \"return redis.call('RPUSH', KEYS[1], 'a', 'b')\" 1 @one"),
    Template("BLMOVE @one @two LEFT RIGHT 0", wake=_PUSH),
    Template("BLMOVE @one @one LEFT RIGHT 100000", wake=_PUSH),
    Template("BRPOPLPUSH @one @two 0", wake=_PUSH),
    Template("BLMPOP 0 2 @none @one RIGHT COUNT 2", wake=_PUSH),
    Template("BZPOPMIN @none @one 0", wake=_ADD_SCORES),
    Template("BZPOPMAX @one 100000", wake=_ADD_SCORES),
    Template("BZMPOP 100000 2 @none @one MIN COUNT 2", wake=_ADD_SCORES),
    Template("XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS @one >", _GROUP, wake=_ADD_ENTRIES),
    Template("XREADGROUP GROUP g c COUNT 1 BLOCK 100000000 NOACK STREAMS @one >", _GROUP, wake=_ADD_ENTRIES),
]
_TEMPLATES: Final = [
    *_BLOCKING,
    Template("SPOP @one", "SADD @one a"),
    Template("SPOP @one 5", "SADD @one a"),
    Template("GETEX @one PERSIST", "SET @one 1 EX 100000"),
    Template(_GROUP),
    Template("HPERSIST @one FIELDS 2 a b", "HSETEX @one EX 100000 FIELDS 2 a 1 b 2"),
    Template("MSET @one 1 %two 2"),
    Template("DEL @one %two", "SET @one 1|SET %two 2"),
    Template("UNLINK @one %two", "SET @one 1|SET %two 2"),
    Template(f"PUBLISH {CHANNEL.decode()} <name>"),
    Template(f"SPUBLISH {CHANNEL.decode()} <name>"),
    Template(f'EVAL "{_SCRIPT}" 1 @one'),
    Template(f'EVAL "#!lua\n{_SCRIPT}" 1 @one'),
    Template(f"EVALSHA {_DIGEST} 1 @one", f'SCRIPT LOAD "{_SCRIPT}"'),
    Template("FCALL <name> 1 @one", _LOAD),
    *(Template(command) for line in _MODULE_COMMANDS.strip().splitlines() for command in line.split("|")),
    Template("BF.LOADCHUNK @new <dump>", dump="BF.ADD filter a|BF.SCANDUMP filter 0"),
    Template("CF.LOADCHUNK @new <dump>", dump="CF.ADD filter a|CF.SCANDUMP filter 0"),
    # The modules report this command, and those for aliases and dictionaries, as read-only.
    Template("CF.COMPACT @one", f"CF.RESERVE @one 4|CF.INSERT @one ITEMS {_MANY_ITEMS}|CF.DEL @one 0"),
    Template("SWAPDB 2 3", "SELECT 2|SET @one 1|SELECT 0"),
    *(
        Template(command, setup, query, dump, is_settled=False)
        for command, setup, query, dump in [
            (_LOAD, "", _LIBRARY, ""),
            ("FUNCTION DELETE <name>", _LOAD, _LIBRARY, ""),
            ("FUNCTION RESTORE <dump>", "", _LIBRARY, f"{_LOAD}|FUNCTION DUMP"),
            (_INDEX, "", "FT.TAGVALS <name> a", ""),
            ("FT.ALTER <name> SCHEMA ADD b TAG", _INDEX, "FT.TAGVALS <name> b", ""),
            ("FT.DROP <name> KEEPDOCS", _INDEX, "FT.TAGVALS <name> a", ""),
            ("FT.DROPINDEX <name>", _INDEX, "FT.TAGVALS <name> a", ""),
            ("FT.SYNUPDATE <name> group word", _INDEX, "FT.SYNDUMP <name>", ""),
            (_ALIAS, _INDEX, "FT.TAGVALS <name>alias a", ""),
            ("FT.ALIASUPDATE <name>alias <name>", _INDEX, "FT.TAGVALS <name>alias a", ""),
            ("FT.ALIASDEL <name>alias", f"{_INDEX}|{_ALIAS}", "FT.TAGVALS <name>alias a", ""),
            ("FT.DICTADD <name> word", "", "FT.DICTDUMP <name>", ""),
            ("FT.DICTDEL <name> a", "FT.DICTADD <name> a b", "FT.DICTDUMP <name>", ""),
        ]
    ),
]
# These remove the data or the functions of all other examples, so they cannot share a failover with them.
FLUSHES: Final = [
    Template("FLUSHALL", "SET @one 1"),
    Template("FLUSHDB", "SET @one 1"),
    Template("FUNCTION FLUSH", _LOAD, _LIBRARY, is_settled=False),
]
# No outcome may depend on the time: nothing expires during a test, and a claim needs no idle time.
_FIXED_TIMES: Final = {
    "<expiry>": "EX 100000", "<ms>": "100000000", "<at>": "99999999999999", "<seconds>": "100000",
    " 1000 ": " 100000 ", " 900000": " 90000000", "<hash> 100000": "<hash> 100000000",
    "g <consumer> <int>": "g c2 0",
}  # fmt: skip
# `_TEMPLATES` has other examples of most of these.
_UNSUITABLE: Final = (
    "SPOP ",  # it pops at random
    "XREADGROUP GROUP g <consumer> [COUNT <count>] STREAMS <stream> <id>",  # its effect is not replicated
    # These have no effect on the initial data.
    "GETEX <string> PERSIST", "HGETEX <hash> PERSIST", "HPERSIST ", "LMOVE <out>", "XGROUP CREATE ",
)  # fmt: skip
# With shards, a pattern needs a hash tag. And the hash seed orders the equal weights of a set or sorted set.
_UNSUITABLE_SORT: Final = re.compile(r"GET NOSORT|^SORT @[ez].* BY .* ALPHA", re.IGNORECASE)
_RANDOM_TEMPLATES: Final = [
    template
    for template in dict.fromkeys(itertools.chain(random_writes.KEYS, *random_writes.GROUPS.values()))
    if not template.startswith(_UNSUITABLE)
]


def write_commands(address: Address) -> dict[str, Words]:
    """Return each command that the stock server at `address` lets write, by name, with dummy arguments.

    COMMAND hides the flag of the commands that only may write, such as FCALL. But CLIENT PAUSE WRITE delays
    the commands with either flag, even in a transaction, where no command runs before EXEC.
    """
    control, found = Connection(address), {}
    table: Any = parsed(control.call([(b"COMMAND",)])[0])
    control.call([(b"CLIENT", b"PAUSE", b"3600000", b"WRITE")])
    for name, arity, *_ in (entry for command in table for entry in command[9] or [command]):
        words = (*name.split(b"|"), *[b"1"] * abs(arity))[: abs(arity) + (arity == -1)]
        probe = Connection(address)
        probe.socket.sendall(encode_command([b"MULTI"]) + encode_command(words))
        if probe.socket.recv(1 << 16) == b"+OK\r\n":  # the engine would send both replies together
            found[name.decode().lower()] = words
        probe.close()
    control.call([(b"CLIENT", b"UNPAUSE")])
    control.close()
    return found


def blocking_commands(address: Address) -> set[str]:
    """Return the names of the commands that have the flag `blocking` on the stock server at `address`."""
    with closing(Connection(address)) as control:
        table: Any = parsed(control.call([(b"COMMAND",)])[0])
    entries = (entry for command in table for entry in command[9] or [command])
    return {name.decode().lower() for name, _, flags, *_ in entries if b"blocking" in flags}


class Examples:
    """A seeded source of examples. It tries them on `stock`, whose data it deletes."""

    def __init__(self, stock: DataSet, rng: random.Random, *, has_databases: bool) -> None:
        self._stock = stock
        self._rng = rng
        self._has_databases = has_databases
        self._numbers = itertools.count()
        # With a search module, some engines stay in the destination of MOVE. The nodes refuse it on those.
        probe = ["SET probe 1", "MOVE probe 1", "DEL probe", "SELECT 0", "FLUSHALL"]
        self._keeps_database = stock.call([tuple(line.encode().split()) for line in probe])[2] == b":0\r\n"

    def of_all_templates(self) -> list[Example]:
        """Return an example of each template that the cluster's databases allow, apart from `FLUSHES`."""
        texts = [text for text in _RANDOM_TEMPLATES if self._is_allowed(text)]
        return [self._first_with_effect(self._draws(text)) for text in texts] + self.of(_TEMPLATES)

    def of(self, templates: Sequence[Template]) -> list[Example]:
        """Return an example of each of `templates` that the cluster's databases allow."""
        return [self._first_with_effect([(it, _SETUP)]) for it in templates if self._is_allowed(it.command)]

    def _is_allowed(self, command: str) -> bool:
        if re.search(r"\b(MOVE|DB)\b", command):
            return self._has_databases and self._keeps_database
        return self._has_databases or "SWAPDB" not in command

    def _draws(self, text: str) -> Iterator[tuple[Template, list[str]]]:
        """Yield instances of a template of random_writes.py, each with an instance of its setup."""
        dump = "HSET hash a 9|DUMP hash" if "<dump>" in text else ""
        # A claim creates its consumer even if it finds no entry, and the engine does not replicate that.
        setup = "XGROUP CREATECONSUMER @x1 g c2" if "CLAIM " in text else ""
        for _ in range(DRAWS_MAX):
            template = Template(self._expand(text), setup, dump=dump)
            if not _UNSUITABLE_SORT.search(template.command):
                yield template, [self._expand(line) for line in random_writes.SETUP]

    def _expand(self, text: str) -> str:
        for drawn, fixed in _FIXED_TIMES.items():
            text = text.replace(drawn, fixed)
        return b" ".join(random_writes.expand(text, "@", self._rng)).decode()

    def _first_with_effect(self, draws: Iterable[tuple[Template, list[str]]]) -> Example:
        """Return the example of the first draw that succeeds and has an effect. Fails if there is none."""
        for template, setup in draws:
            example = self._example(template, setup)
            self._stock.clear()
            self._stock.run(example.setup + example.wake)
            before = self._stock.contents(example.queries)
            (reply,) = self._stock.call([example.command])
            if reply[:1] != b"-" and self._stock.contents(example.queries) != before:
                return example
        raise AssertionError(f"{template.command} fails or has no effect")

    def _example(self, template: Template, setup: Sequence[str]) -> Example:
        """Give `template` its own keys and names, and those lines of `setup` that it needs."""
        name = f"n{next(self._numbers)}x"
        values = {"@": f"{FIRST_TAG}{name}:", "%": f"{SECOND_TAG}{name}:", "<name>": name}

        def commands(text: str) -> list[Words]:
            for placeholder, value in values.items():
                text = text.replace(placeholder, value)
            return [tuple(word.encode() for word in shlex.split(line)) for line in text.split("|") if line]

        (command,) = commands(template.command)
        if template.dump:
            self._stock.clear()
            dump = parsed(self._stock.call(commands(template.dump))[-1])
            words = [b"%d" % dump[0], dump[1]] if isinstance(dump, list) else [dump]
            command = tuple(new for word in command for new in (words if word == b"<dump>" else [word]))
        needed = [line for line in setup if _key_stems(line) & _key_stems(template.command)]
        return Example(
            command,
            commands("|".join([*needed, template.setup])),
            commands(template.query),
            name,
            template.is_settled,
            commands(template.wake),
        )


def _key_stems(line: str) -> set[str]:
    """Return the first two letters of each key in `line`. A pattern of SORT has the same as its keys."""
    return {word[1:3] for word in line.split() if word.startswith("@")}
