"""Index definitions: everything about search that is not in the documents, and the commands that change it.

`Definitions.changes_to` computes the commands that make one shard's definitions equal to another's.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, pairwise
from typing import Any, Final, NamedTuple

import msgpack

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.module_commands import SKIPS_SCAN, skips_initial_scan
from azimuth.cluster.search.queries import definition_guards
from azimuth.cluster.search.queries.options import COUNTED, take
from azimuth.cluster.search.queries.plan import Words, quoted
from azimuth.cluster.search.queries.query_guards import check_path
from azimuth.cluster.search.queries.replies import as_map

FORMAT_VERSION: Final = 1
RESERVED: Final = b"azimuth:"  # clients may not use dictionaries whose names begin with this
RECORDS: Final = RESERVED + b"1:"  # begins the names of the dictionaries that hold the definitions
RESCAN_MARK: Final = RESERVED + b"rescan"  # a synonym that is no part of a definition (rescan.py)
NAME_BYTES_MAX: Final = 120  # of an alias or dictionary, whose name must fit into a dictionary's term
_CREATE_ARGUMENTS: Final = {
    **dict.fromkeys(b"ON FILTER LANGUAGE LANGUAGE_FIELD SCORE SCORE_FIELD PAYLOAD_FIELD".split(), 1),
    **dict.fromkeys((b"PUNCTUATION", b"MINSTEMSIZE"), 1),  # of valkey-search
    **dict.fromkeys((b"PREFIX", b"STOPWORDS"), COUNTED),
}
_REFUSED_OPTIONS: Final = {
    b"TEMPORARY": "each engine would drop the index and its documents by its own clock; let the documents "
    "expire with EXPIRE, and drop the index with FT.DROPINDEX",
    b"ASYNC": "a search could miss acknowledged writes",
}


class Index(NamedTuple):
    # The arguments of FT.CREATE after the name, followed by the fields of each FT.ALTER.
    parts: tuple[Words, ...]
    synonyms: frozenset[tuple[bytes, bytes]] = frozenset()  # group and term
    stamp: bytes = b""  # different after every change; empty if the index was created outside Azimuth


class Change(NamedTuple):
    """A command that changes definitions."""

    words: Words
    stamp: bytes = b""  # the index's stamp afterwards

    @property
    def part(self) -> Words:
        """What the command adds to `Index.parts`. It is empty except for FT.CREATE and FT.ALTER."""
        first = {b"FT.CREATE": 2, b"FT.ALTER": 4}.get(self.words[0].upper())
        return () if first is None else self.words[first:]

    @property
    def executed_words(self) -> Words:
        """The command that the engine gets. It lacks an option that crashes the module and changes no
        result."""
        if not self.part:
            return self.words
        fields_at = _option_at(self.words, b"SCHEMA") if self.words[0].upper() == b"FT.CREATE" else 4
        return *self.words[:fields_at], *definition_guards.without_unsafe_suffix_tries(self.words[fields_at:])


@dataclass(frozen=True, slots=True)
class Definitions:
    indexes: Mapping[bytes, Index] = field(default_factory=dict)
    aliases: Mapping[bytes, bytes] = field(default_factory=dict)  # the name of each alias's index
    dictionaries: Mapping[bytes, frozenset[bytes]] = field(default_factory=dict)

    def __bool__(self) -> bool:
        return bool(self.indexes or self.dictionaries)

    def encode(self) -> bytes:
        indexes = {
            name: (index.parts, sorted(index.synonyms), index.stamp) for name, index in self.indexes.items()
        }
        dictionaries = {name: sorted(terms) for name, terms in self.dictionaries.items()}
        return bytes(msgpack.packb((FORMAT_VERSION, indexes, self.aliases, dictionaries)))

    def changes_to(self, wanted: Definitions) -> Iterator[Change]:
        """Yield the changes that turn these definitions into `wanted`. No change deletes documents."""
        kept = {
            name: index
            for name, index in self.indexes.items()
            if name in wanted.indexes and _can_grow_into(index, wanted.indexes[name])
        }
        aliases = {
            alias: name
            for alias, name in self.aliases.items()
            if name in kept and wanted.aliases.get(alias) == name
        }
        for alias in sorted(self.aliases.keys() - aliases.keys()):
            yield Change((b"FT.ALIASDEL", alias))
        for name in sorted(self.indexes.keys() - kept.keys()):
            yield Change((b"FT.DROPINDEX", name))
        for name, index in sorted(wanted.indexes.items()):
            yield from _index_changes(name, kept.get(name), index)
        for alias in sorted(wanted.aliases.keys() - aliases.keys()):
            yield Change((b"FT.ALIASUPDATE", alias, wanted.aliases[alias]))
        for name in sorted({*self.dictionaries, *wanted.dictionaries}):
            have, want = (one.dictionaries.get(name, frozenset()) for one in (self, wanted))
            for command, terms in (b"FT.DICTDEL", have - want), (b"FT.DICTADD", want - have):
                if terms:
                    yield Change((command, name, *sorted(terms)))


def with_exact_filter(args: Words) -> Words:
    """Return a client's command with a FILTER that selects the same documents on all members."""
    at = _option_at(args, b"FILTER") if args[0].upper() == b"FT.CREATE" else len(args)
    if at + 1 >= len(args) or args[at].upper() != b"FILTER":
        return args
    return *args[: at + 1], definition_guards.exact_filter(args[at + 1]), *args[at + 2 :]


def _option_at(args: Words, name: bytes) -> int:
    """Return the position of the option `name` in FT.CREATE, else that of SCHEMA, else the number of
    words."""
    at = 2
    while at < len(args) and (option := args[at].upper()) not in (name, b"SCHEMA"):
        try:
            at = take(args, at + 1, _CREATE_ARGUMENTS.get(option, 0), option)[1]
        except Err:
            return len(args)
    return at


def _can_grow_into(index: Index, wanted: Index) -> bool:
    return index.parts == wanted.parts[: len(index.parts)] and index.synonyms <= wanted.synonyms


def _index_changes(name: bytes, index: Index | None, wanted: Index) -> Iterator[Change]:
    if index is None:
        yield Change((b"FT.CREATE", name, *wanted.parts[0]), wanted.stamp)
    # Parts are not joined, because a field named `weight` would become an option of the previous field.
    for part in wanted.parts[1 if index is None else len(index.parts) :]:
        yield Change((b"FT.ALTER", name, b"SCHEMA", b"ADD", *part), wanted.stamp)
    if index is not None and index.stamp != wanted.stamp:
        yield Change((b"FT.INFO", name), wanted.stamp)  # changes only the stamp
    groups: dict[bytes, list[bytes]] = {}
    for group, term in sorted(wanted.synonyms - (index.synonyms if index else frozenset())):
        groups.setdefault(group, []).append(term)
    for group, terms in groups.items():
        yield Change((b"FT.SYNUPDATE", name, group, *terms), wanted.stamp)


def decode_definitions(data: bytes) -> Definitions:
    """Decode the result of `Definitions.encode`. Raises ValueError if it is malformed or has another
    format."""
    try:
        version, *content = msgpack.unpackb(data, use_list=False)
        if version != FORMAT_VERSION:
            raise ValueError(f"format {version}, and this version reads {FORMAT_VERSION}")
        indexes, aliases, dictionaries = content
        return Definitions(
            {name: Index(parts, frozenset(terms), stamp) for name, (parts, terms, stamp) in indexes.items()},
            dict(aliases),
            {name: frozenset(terms) for name, terms in dictionaries.items()},
        )
    except (ValueError, TypeError, AttributeError, msgpack.UnpackException) as error:
        raise ValueError(f"not a record of index definitions: {error}") from None


# -- clients' commands ---------------------------------------------------------------------------------------


def prefixes_to_create(args: Sequence[bytes]) -> list[bytes]:
    """Return the key prefixes of `FT.CREATE index …`. Raises Err if the definition is refused."""
    definition_guards.check_no_null_bytes(args[2:])
    prefixes, options, at = list[bytes](), set[bytes](), 2
    while at < len(args) and (option := args[at].upper()) != b"SCHEMA":
        if option in _REFUSED_OPTIONS:
            raise Err(f"'ft.create' with {option.decode()} is refused: {_REFUSED_OPTIONS[option]}")
        arguments, at = take(args, at + 1, _CREATE_ARGUMENTS.get(option, 0), option)
        if option == b"FILTER":
            definition_guards.check_filter(arguments[0])
        elif option.endswith(b"_FIELD") and arguments:
            check_path(arguments[0])
        options.add(option)
        prefixes += arguments if option == b"PREFIX" else ()
    definition_guards.check_options(options)
    definition_guards.check_fields(args[at:])
    return prefixes or [b""]


def check_definition(args: Sequence[bytes]) -> None:
    """Raise Err if a command is an FT.CREATE, FT.ALTER or FT.SYNUPDATE that must not reach the log, or an
    FT.DROP with an unknown option, which would delete the documents without regard to that option."""
    if (
        args[0].upper() == b"FT.DROP"
        and deletes_documents(args)
        and b"".join(args[2:]).upper() not in (b"", b"DD")
    ):
        raise Err("Unknown argument of FT.DROP: use KEEPDOCS, or no option to delete the documents")
    if args[0].upper() in (b"FT.CREATE", b"FT.ALTER", b"FT.SYNUPDATE") and skips_initial_scan(args):
        raise Err(f"SKIPINITIALSCAN is refused: {SKIPS_SCAN}")
    if args[0].upper() == b"FT.CREATE":
        prefixes_to_create(args)
    elif args[0].upper() == b"FT.ALTER":
        definition_guards.check_no_null_bytes(args[2:])
        definition_guards.check_fields(args[2:])


def find_refused_index(definitions: Definitions) -> str:
    """Return the name of an index, alias or dictionary that a client could not create, with the reason, or ""
    if there is none."""
    for words, _ in Definitions().changes_to(definitions):
        kind = {b"FT.ALIASUPDATE": "alias", b"FT.DICTADD": "dictionary"}.get(words[0], "index")
        try:
            check_name(words[1], kind)
            check_definition(words)
        except Err as error:
            return f"the {kind} {quoted(words[1])} is refused ({error.text})"
    return ""


def deletes_documents(args: Sequence[bytes]) -> bool:
    """Return whether a command is FT.DROPINDEX with DD, or the older FT.DROP without KEEPDOCS."""
    name, options = args[0].upper(), [word.upper() for word in args[2:]]
    if name == b"FT.DROP":
        return len(options) <= 1 and options not in ([b"KEEPDOCS"], [b"_FORCEKEEPDOCS"])
    return name == b"FT.DROPINDEX" and options == [b"DD"]


def check_name(name: bytes, what: str) -> None:
    """Raise Err unless `name` is allowed for a new "index" or "alias", or for a "dictionary"."""
    if any(byte in name for byte in b"\0\r\n"):
        raise Err(f"The name of the {what} must not contain a line break or a null byte")
    if what != "index" and len(name) > NAME_BYTES_MAX:
        raise Err(f"The name of the {what} is longer than {NAME_BYTES_MAX} bytes")
    if what == "dictionary" and name.startswith(RESERVED):
        raise Err(f"Dictionaries whose name begins with '{RESERVED.decode()}' hold the index definitions")


# -- indexes that were created outside Azimuth ---------------------------------------------------------------

_RULE_OPTIONS: Final = {
    b"filter": b"FILTER",
    b"default_language": b"LANGUAGE",
    b"language_field": b"LANGUAGE_FIELD",
    b"score_field": b"SCORE_FIELD",
    b"payload_field": b"PAYLOAD_FIELD",
}
_VECTOR_OPTIONS: Final = {b"data_type": b"TYPE"}  # the others differ from FT.CREATE only in their case
_TYPE_OPTIONS: Final = {
    b"TEXT": b"NOSTEM WEIGHT PHONETIC WITHSUFFIXTRIE INDEXEMPTY".split(),
    b"TAG": b"SEPARATOR CASESENSITIVE WITHSUFFIXTRIE INDEXEMPTY".split(),
}
_LAST_OPTIONS: Final = (b"SORTABLE", b"UNF", b"NOINDEX")  # the engine expects these after those of the type


def parts_from_info(info: Any) -> tuple[Words, ...]:
    """Reconstruct `Index.parts` from a decoded RESP2 reply to FT.INFO. It does not show PHONETIC, EF_RUNTIME
    and EPSILON, so these are lost.

    Each field is a part of its own, so that FT.ALTER does not change the earlier parts, with two exceptions:

    * A FILTER knows only the fields of FT.CREATE. So the first part reaches to the last field that it uses.
    * Replicas ignore an FT.ALTER whose first path is the name of an earlier field. So such a field joins the
      previous part.
    """
    info = as_map(info)
    rule = as_map(info[b"index_definition"])
    words = [b"ON", rule[b"key_type"], *_counted(b"PREFIX", rule.get(b"prefixes") or [b""])]
    words += [word for name, option in _RULE_OPTIONS.items() if name in rule for word in (option, rule[name])]
    words += [b"SCORE", rule.get(b"default_score", b"0"), *info[b"index_options"]]
    if b"stopwords_list" in info:
        words += _counted(b"STOPWORDS", sorted(info[b"stopwords_list"]))
    fields = [_field_from_info(attribute) for attribute in info[b"attributes"]]
    used = definition_guards.fields_of_filter(rule.get(b"filter", b""))
    last_used = max((at for at, (path, _, name, *_) in enumerate(fields) if {path, name} & used), default=0)
    parts, names = [[*words, b"SCHEMA", *fields[0]]], set[bytes]()
    for at, (previous, definition) in enumerate(pairwise(fields), start=1):
        names.add(previous[2])
        path = definition[0]
        if (at <= last_used or path in names) and not _is_option_of(previous, path.upper()):
            parts[-1] += definition
        else:
            parts.append(list(definition))
    return tuple(map(tuple, parts))


def _is_option_of(definition: Words, word: bytes) -> bool:
    """Return whether the engine reads `word` as an option if it follows the `definition` of a field. If so, a
    field with that path can only have come from FT.ALTER."""
    kind, last = definition[3], definition[-1]
    if word in (b"SORTABLE", b"NOINDEX"):
        return kind != b"VECTOR"
    if last in _LAST_OPTIONS:
        return (last, word) == (b"SORTABLE", b"UNF")
    return word == b"INDEXMISSING" or word in _TYPE_OPTIONS.get(kind, ())


def _field_from_info(attribute: Sequence[Any]) -> Words:
    _, path, _, name, _, kind, *rest = (b"%d" % word if isinstance(word, int) else word for word in attribute)
    if kind == b"VECTOR":
        options = as_map(rest[: len(rest) - len(rest) % 2])
        algorithm = options.pop(b"algorithm")
        pairs = [(_VECTOR_OPTIONS.get(option, option.upper()), value) for option, value in options.items()]
        rest = [*_counted(algorithm, list(chain(*pairs))), *rest[len(rest) - len(rest) % 2 :]]
    elif kind == b"GEOSHAPE":
        del rest[0]  # the label of the coordinate system
    elif kind == b"TAG" and rest[1] == b"":
        del rest[:2]  # a tag in JSON has no separator by default
    last = [flag for flag in _LAST_OPTIONS if flag in rest]
    return path, b"AS", name, kind, *(word for word in rest if word not in last), *last


def _counted(option: bytes, words: Sequence[bytes]) -> list[bytes]:
    return [option, b"%d" % len(words), *words]
