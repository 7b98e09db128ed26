"""Generates the input of the differential test (differential.py) from a seed.

A *dialogue* is a list of steps on several connections. A step is a short pipeline whose replies are read
before the next step. Its commands come from the engine's own grammar (COMMAND DOCS), so every command is
covered, and from templates for what a grammar rarely hits. A *stream* is the whole input of one connection,
which may be malformed and is sent in arbitrary pieces.
"""

import random
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from azimuth.cluster.front.protocol.command_table import PUBSUB, Disposition, policy
from azimuth.cluster.front.protocol.resp import encode_command
from tests.front.fuzz import an_input
from tests.support.command_templates import TEMPLATES, WORDS

Words = tuple[bytes, ...]

PASSWORD: Final = "a-password-of-some-length"
USERS: Final = {
    "app": "~* &* +@all",
    "limited": "~{k}s* %R~{k}* &a +@all -@dangerous -@sortedset -echo",
    "reader": "~* &* +@read +@connection +@pubsub",
    "odd": "~* resetchannels &b +@all -role -unwatch -subscribe -config|set -function|load",
}
CONNECTIONS: Final = 3
MEGABYTE: Final = bytes(reversed(range(256))) * 4096
# The key of each command group, and the commands that create the keys before each conversation.
KEY_OF_GROUP: Final = {
    "string": b"{k}string", "bitmap": b"{k}string", "list": b"{k}list", "hash": b"{k}hash", "set": b"{k}set",
    "sorted-set": b"{k}zset", "geo": b"{k}geo", "stream": b"{k}stream", "hyperloglog": b"{k}hll",
}  # fmt: skip
INITIAL_DATA: Final = """
SET {k}string 10|RPUSH {k}list a b c a|HSET {k}hash a 1 b x|SADD {k}set a b c|ZADD {k}zset 1 a 2 b 3 c
GEOADD {k}geo 13.36 38.11 a 15.08 37.5 b|XADD {k}stream 1-1 a b|XADD {k}stream 2-1 c d
XGROUP CREATE {k}stream a 0|PFADD {k}hll a b
"""
# These commands make each collection too large for a listpack, so that each engine has its own order.
LARGE_DATA: Final = [
    " ".join([command, *(element.format(number) for number in range(600))])
    for command, element in {
        "RPUSH {k}list": "element{0:020}",
        "HSET {k}hash": "field{0} value{0}",
        "SADD {k}set": "member{0}",
        "ZADD {k}zset": "{0} member{0}",
        "GEOADD {k}geo": "14.{0:03} 37.{0:03} place{0}",
    }.items()
]
_KEYS: Final = [*KEY_OF_GROUP.values(), b"{k}new", b"{k}\xff\x00\r\n", b"other", b""]
# None is a number, so that no mutation gives a key a short lifetime or a command a long timeout.
_ODD_WORDS: Final = [
    b"",
    b"\x00",
    b"\xff\xfe",
    b"caf\xe9",
    b"a b",
    b"\r\n+OK\r\n",
    b"x" * 300,
    b"*",
    MEGABYTE,
]
_BY_TYPE: Final = {
    "string": "a a a b b c 1 2 - + [a (b 1-1 0",
    "integer": "0 0 1 1 1 2 2 -1 -3 100 9223372036854775807 -9223372036854775808",
    "double": "0 1 2 -2.5 15 37.5 200 inf -inf nan",
    "pattern": "* a* {k}* [^a]",
    "unix-time": "4102444800000 4102444800000 1 -1",
}
_BY_NAME: Final = {
    **dict.fromkeys(("seconds", "milliseconds", "ttl", "ms"), "1000000 1000000 0 -1"),
    **dict.fromkeys(("host", "ip"), "127.0.0.1"),
    **dict.fromkeys(("port", "cluster-bus-port"), "0"),
    **dict.fromkeys(("channel", "shardchannel"), "a b"),
    "min-idle-time": "0 1000000",
    "timeout": "0.001 0.001 -1",
    "username": " ".join([*USERS, "default", "nobody"]),
    "password": f"{PASSWORD} {PASSWORD} wrong",
    "protover": "2 3 3 4",
    "client-id": "999999999 0",
}
# These wait, end the exchange of requests and replies, or are too slow with arbitrary numbers.
_ONLY_IN_TEMPLATES: Final = PUBSUB | {
    "client|pause", "client|reply", "config|set", "lolwut", "monitor", "psync", "replconf", "sync", "wait",
    "waitaof", "xread", "xreadgroup",
}  # fmt: skip
_DATA_TEMPLATES: Final = """
SETRANGE K I V|GETRANGE K I I|SETBIT K I I|GETBIT K I|BITCOUNT K|LINSERT K BEFORE M V|LSET K I V|LTRIM K I I
LMOVE K K LEFT RIGHT|LPOS K V|SINTER K K|SUNION K K|SDIFFSTORE K K K|SMOVE K K M|SINTERCARD 2 K K
SINTERCARD I K
ZRANGEBYSCORE K F F|ZRANGEBYLEX K - +|ZCOUNT K F F|ZUNIONSTORE K 2 K K|ZPOPMIN K|ZRANK K M|HSETNX K M V
HINCRBYFLOAT K M F|HMGET K M M|HSTRLEN K M|PFADD K V|PFCOUNT K K|SORT K ALPHA|SORT K|SORT K STORE K|COPY K K
RENAME K K|RENAMENX K K|OBJECT ENCODING K|OBJECT NOSUCH K|TOUCH K K|INCRBYFLOAT K F|BITOP AND K K K|LCS K K
XADD K 1-I f V|XGROUP CREATE K g 0 MKSTREAM|XREADGROUP GROUP g c COUNT 1 STREAMS K >|XACK K g 1-1|XDEL K 1-1
XTRIM K MAXLEN 1|XREAD COUNT 1 STREAMS K 0|XINFO STREAM|XPENDING K g|BLPOP K 0.01|BLPOP K a|BZPOPMIN K 0.01
EVAL return(redis.call('get',KEYS[1])) 1 K|EVAL return{1,'a',false} 0|EVAL return(redis.call('nosuch')) 0
EVAL return(redis.call('set',KEYS[1],ARGV[1])) 1 K V|EVAL x 0|EVAL return(2) I K|EVALSHA 0 0|FCALL f 0
SUBSCRIBE a|PUBLISH a V|READONLY|READWRITE|ASKING
HELLO 3|HELLO 2|HELLO 3 SETNAME x|AUTH a|AUTH a b|AUTH a b c|RESET|QUIT
CLIENT NO-EVICT ON|CLIENT NO-EVICT x|CLIENT UNBLOCK 99999|CLIENT UNBLOCK x|CLUSTER KEYSLOT K
CLUSTER NOSUCH|CLUSTER COUNTKEYSINSLOT 99999|DUMP K|RESTORE K 0 x|GETEX K PERSIST|SUBSTR K I I
"""
# Commands with no reply or with several.
_STREAM_TEMPLATES: Final = """
SUBSCRIBE a b|UNSUBSCRIBE|PSUBSCRIBE a*|SSUBSCRIBE K|CLIENT REPLY OFF|CLIENT REPLY ON|CLIENT REPLY SKIP
"""
_DIALOGUE_TEMPLATES: Final = """
MULTI|MULTI|MULTI|MULTI|EXEC|EXEC|EXEC|EXEC|EXEC|DISCARD|WATCH K|WATCH K K|UNWATCH|READONLY|SELECT DB
AUTH USER PASSWORD|HELLO 3 AUTH USER PASSWORD|HELLO 3|HELLO 2|RESET|SET K ODD|GET K|INCR K|HSET K ODD ODD
SUBSCRIBE M|UNSUBSCRIBE M|PSUBSCRIBE M|PUNSUBSCRIBE M|SSUBSCRIBE M|SUNSUBSCRIBE M|PUBLISH M ODD|SUBSCRIBE ODD
CLIENT TRACKING ON|CLIENT TRACKING ON BCAST|CLIENT TRACKING ON OPTIN|CLIENT CACHING YES|CLIENT TRACKING OFF
CLIENT PAUSE 1 WRITE|CLIENT PAUSE 1|CLIENT PAUSE ODD|CLIENT SETNAME ODD
CLIENT SETINFO LIB-VER ODD|CLIENT LIST|ROLE|INFO|CONFIG SET PARAMETER
CONFIG SET PARAMETER NUMBER|CONFIG SET PARAMETER ODD|CONFIG SET ODD 1|CONFIG GET PARAMETER
WAIT 0 1|WAIT 9 1|WAIT ODD 1|WAITAOF 0 0 1|LOLWUT|XREAD BLOCK 1 STREAMS K $|XREADGROUP GROUP a b STREAMS K >
SCRIPT LOAD return(1)|EVALSHA DIGEST 0|EVALSHA_RO DIGEST 0|SCRIPT EXISTS DIGEST|SCRIPT FLUSH|SCRIPT LOAD ODD
EVAL_RO return(redis.error_reply(ARGV[1])) 0 ODD|EVAL return(redis.status_reply(ARGV[1])) 0 ODD
EVAL return(redis.call(ARGV[1],KEYS[1])) 1 K ODD|EVAL_RO return(ARGV) 0 ODD ODD|INFO everything|ACL LOG
FUNCTION LOAD LIBRARY|FUNCTION LOAD REPLACE LIBRARY|FCALL echo 0 ODD|FCALL_RO echo 1 K V|FUNCTION DELETE lib
"""
# Sent only while replies are not compared.
_UNCOMPARED_TEMPLATES: Final = """
MONITOR|PSYNC ? -1|SYNC|REPLCONF ODD ODD|REPLCONF listening-port I|REPLCONF ACK I|BLPOP K 0|WAIT 9 0
CLIENT KILL TYPE normal|CLIENT TRACKING ON REDIRECT I|SENTINEL ODD|SENTINEL MASTERS
AZIMUTH.CLIENT ODD ODD ODD ODD ODD ODD
"""
# Valkey rejects such an argument at once. A node first reads and discards it (docs/reference/differences.md).
_HUGE_LENGTH: Final = re.compile(rb"\$[1-9]\d{8,18}\r")
_MAY_BLOCK: Final = re.compile(rb"B[LRZ]|WAIT|XREAD|CLIENT PAUSE")
PARAMETERS: Final = {"hash-max-listpack-entries": "512", "maxmemory-samples": "5", "lfu-log-factor": "10"}
_LIBRARY: Final = (
    b"#!lua name=lib\nredis.register_function{function_name='echo', flags={'no-writes'}, "
    b"callback=function(keys, args) return args end}"
)
_PLACEHOLDERS: Final[dict[str, Sequence[bytes]]] = {
    **{name: [word.encode() for word in words] for name, words in WORDS.items()},
    "K": _KEYS,
    "ODD": _ODD_WORDS,
    "DB": [b"0", b"1", b"99"],
    "USER": [user.encode() for user in USERS],
    "PASSWORD": [PASSWORD.encode()],
    "PARAMETER": [name.encode() for name in PARAMETERS],
    "NUMBER": [b"1", b"7", b"-1"],
    "LIBRARY": [_LIBRARY],
    "DIGEST": [b"930269f31393d0be681588b6ab08dccee7d6bb67"],  # of return(1)
}


class Step(NamedTuple):
    """The commands that one connection sends at once."""

    connection: int
    commands: Sequence[Words]


def templates_in(*texts: str) -> list[str]:
    return [template for line in "\n".join(texts).split("\n") for template in line.split("|") if template]


def is_refused(words: Words) -> bool:
    """Return whether Azimuth refuses a command that Valkey has, whatever the arguments."""
    names = [b"|".join(words[:count]).lower().decode("latin-1") for count in (2, 1)]
    return all(policy(name)[0] is Disposition.REFUSED for name in names)


def a_stream(rng: random.Random) -> list[bytes]:
    """Return the input of one connection, in pieces."""
    if rng.random() < 0.4:  # avoid a byte that Valkey 9.1 drops from inline commands
        pieces = [piece.replace(b"\xff", b"\xfe") for piece in an_input(rng)]
        if not _HUGE_LENGTH.search(b"".join(pieces)):
            return pieces
    templates = rng.choices(templates_in(TEMPLATES, _DATA_TEMPLATES, _STREAM_TEMPLATES), k=rng.randint(1, 8))
    keys = {"K": [b"{k}1", b"{k}2", b"{k}3", b"{k}3", b"other"]}
    data = b"".join(encode_command(_filled(template, rng, keys)) for template in templates)
    cuts = sorted(rng.randrange(len(data) + 1) for _ in range(rng.randrange(4)))
    return [data[low:high] for low, high in zip([0, *cuts], [*cuts, len(data)], strict=True)]


def _filled(template: str, rng: random.Random, overrides: Mapping[str, Sequence[bytes]]) -> Words:
    name, *rest = template.split()
    pools = {**_PLACEHOLDERS, **overrides}
    return (name.encode(), *(rng.choice(pools.get(word, [word.encode()])) for word in rest))


class Dialogues:
    """A generator of dialogues for an engine's commands."""

    def __init__(self, docs: Mapping[bytes, Any]) -> None:
        """Read the grammar from `docs`, the engine's RESP3 reply to COMMAND DOCS."""
        self.grammar = {
            name.decode(): doc
            for container, entry in sorted(docs.items())
            for name, doc in sorted(entry.get(b"subcommands", {container: entry}).items())
        }
        self._names = [name for name in self.grammar if name not in _ONLY_IN_TEMPLATES]
        self._data_templates = templates_in(TEMPLATES, _DATA_TEMPLATES)
        self._dialogue_templates = templates_in(_DIALOGUE_TEMPLATES)
        self._uncompared_templates = templates_in(_UNCOMPARED_TEMPLATES, _STREAM_TEMPLATES)

    def a_dialogue(self, rng: random.Random, *, is_compared: bool = True) -> list[Step]:
        """Return a dialogue. Unless `is_compared`, it may hold commands that do not get exactly one reply."""
        steps = []
        for connection in range(CONNECTIONS):
            user = rng.choice(["app"] * 2 * len(USERS) + [*USERS]).encode()
            greeting: list[tuple[Words, float]] = [
                ((b"AUTH", user, PASSWORD.encode()), 0.9),
                ((b"HELLO", b"3"), 0.3),
                ((b"READONLY",), 0.6),
            ]
            steps += [Step(connection, [words]) for words, share in greeting if rng.random() < share]
        for _ in range(rng.randint(4, 20)):
            commands = [self._a_command(rng, is_compared) for _ in range(rng.choice((1, 1, 1, 2, 5)))]
            if rng.random() < 0.1:
                commands = [(b"MULTI",), *commands, (b"EXEC",)]
            connection = rng.choice((0, *range(CONNECTIONS)))
            pipelines = [[words] for words in commands] if _stalls_valkey(commands, steps) else [commands]
            steps += [Step(connection, pipeline) for pipeline in pipelines]
        return steps

    def _a_command(self, rng: random.Random, is_compared: bool) -> Words:
        kind = rng.random()
        if kind < 0.05 and not is_compared:
            return _filled(rng.choice(self._uncompared_templates), rng, {})
        if kind < 0.3:
            return _filled(rng.choice(self._dialogue_templates), rng, {})
        if kind < 0.4:
            return _filled(rng.choice(self._data_templates), rng, {})
        return self._a_call(rng, rng.choice(self._names))

    def a_dialogue_of(self, rng: random.Random, names: Sequence[str]) -> list[Step]:
        """Return a dialogue in which one connection logs in, and then calls only the commands `names`."""
        greeting = [(b"AUTH", b"app", PASSWORD.encode()), (b"HELLO", rng.choice((b"2", b"3")))]
        sizes = rng.choices((1, 1, 5), k=20)
        pipelines = [[self._a_call(rng, rng.choice(names)) for _ in range(size)] for size in sizes]
        return [Step(0, commands) for commands in (greeting, *pipelines)]

    def _a_call(self, rng: random.Random, name: str) -> Words:
        doc = self.grammar[name]
        key = KEY_OF_GROUP.get(doc[b"group"].decode())
        head = tuple(name.upper().encode().split(b"|"))
        arguments = list(_arguments(doc.get(b"arguments", []), rng, key))
        if rng.random() < 0.25 and not is_refused(head):  # a host or port is never replaced
            _mutate(arguments, rng)
        return (*head, *arguments)


def _stalls_valkey(pipeline: Sequence[Words], earlier: Sequence[Step]) -> bool:
    """Return whether a pipeline has a large argument and may block, by one of its commands or by an `earlier`
    CLIENT PAUSE. Valkey 9.1.0 never answers a large command that it receives while the client is blocked."""
    may_block = any(_MAY_BLOCK.match(b" ".join(words[:2])) for words in pipeline)
    may_block |= any(words[:2] == (b"CLIENT", b"PAUSE") for step in earlier for words in step.commands)
    return may_block and any(MEGABYTE in words for words in pipeline)


def _arguments(
    grammar: Sequence[Mapping[bytes, Any]], rng: random.Random, key: bytes | None
) -> Iterator[bytes]:
    """Yield random words for a list of arguments from COMMAND DOCS. `key` is a key of the right type."""
    for argument in grammar:
        flags = argument.get(b"flags", ())
        if b"optional" in flags and rng.random() < 0.6:
            continue
        for repetition in range(rng.choice((1, 1, 2)) if b"multiple" in flags else 1):
            if b"token" in argument and (not repetition or b"multiple_token" in flags):
                yield argument[b"token"]
            yield from _value(argument, rng, key)


def _value(argument: Mapping[bytes, Any], rng: random.Random, key: bytes | None) -> Iterator[bytes]:
    kind, name = argument[b"type"].decode(), argument[b"name"].decode()
    if kind == "oneof":
        yield from _arguments([rng.choice(argument[b"arguments"])], rng, key)
    elif kind == "block":
        yield from _arguments(argument[b"arguments"], rng, key)
    elif kind == "key":
        yield key if key is not None and rng.random() < 0.7 else rng.choice(_KEYS)
    elif kind != "pure-token":
        words = "1 1 1 2 0" if name.startswith("num") else _BY_NAME.get(name) or _BY_TYPE[kind]
        yield rng.choice(words.split()).encode()


def _mutate(arguments: list[bytes], rng: random.Random) -> None:
    """Replace one of `arguments` with an unusual word, append one, or remove the last."""
    kind = rng.random()
    if not arguments or kind < 0.15:
        arguments.append(rng.choice(_ODD_WORDS))
    elif kind < 0.3:
        arguments.pop()
    else:
        arguments[rng.randrange(len(arguments))] = rng.choice(_ODD_WORDS)
