"""Refuses or corrects the index definitions that can crash RediSearch 2.10.

The module accepts these definitions, and fails later: when it scans the existing keys, indexes a write, loads
a snapshot or frees the index. The definition is in the log by then, so every engine of the shard fails, and
fails again after each restart. Documents can arrive at any time, so a definition must be safe for all values.

It also corrects a FILTER that the module would apply differently to a loaded snapshot (`exact_filter`).
"""

import re
from collections.abc import Collection, Sequence
from itertools import accumulate
from typing import Final

from azimuth.cluster.errors import Err
from azimuth.cluster.search.queries.options import whole_number
from azimuth.cluster.search.queries.plan import quoted
from azimuth.cluster.search.queries.query_guards import check_divisors, check_path

FILTER_TOKENS_MAX: Final = 2_000  # the module evaluates and frees an expression recursively
# Not among them: `geodistance` reads past its arguments, `to_str` can return freed memory, `split` and
# `format` are suspected of corrupting memory, and `matched_terms` needs a query.
_FUNCTIONS: Final = (
    b"abs ceil contains day dayofmonth dayofweek dayofyear exists exp floor hour log log2 lower minute month "
    b"monthofyear parsetime sqrt startswith strlen substr timefmt to_number upper year"
).split()
_FIELD: Final = re.compile(rb"@(?>[\w\x80-\xff]|\\[ -/:-@\[-`{-~])++")
# Stricter than the module, which skips unknown characters and may read on after a backslash and a quote.
_TOKEN: Final = re.compile(
    rb"""\s*+(\d+(?:\.\d+)?(?:[eE]-?\d+)?|%b|[A-Za-z]\w*+"""
    rb"""|"[^"\n]*+(?<!\\)"|'[^'\n]*+(?<!\\)'|[=!<>]=|&&|\|\||[-+*/%%^<>!(),])""" % _FIELD.pattern
)
# With an M outside this range, the module keeps a null pointer as the graph. A huge DIM overflows its sizes.
_VECTOR_RANGES: Final = {b"M": range(2, 4_097), b"DIM": range(1, 65_537)}
_NESTING_MAX: Final = 100  # of the parentheses that `_guarded` looks into
_TAG_OPTIONS: Final = b"SEPARATOR CASESENSITIVE WITHSUFFIXTRIE INDEXEMPTY INDEXMISSING".split()


def check_filter(expression: bytes) -> None:
    """Raise Err if some document could crash an engine that evaluates the FILTER of an index."""
    check_divisors(expression)
    tokens = _split_tokens(expression.strip())
    for at, token in enumerate(tokens):
        if token[:1] == b"@":
            check_path(token[1:].replace(b"\\", b""))
        if not token[:1].isalpha() or tokens[at + 1 : at + 2] != [b"("]:
            continue
        if token.lower() not in _FUNCTIONS:
            raise Err(
                f"The function {quoted(token)} is refused in the FILTER of an index, because a document "
                "could crash the search module: store its result in a field. The allowed functions are "
                + b", ".join(_FUNCTIONS).decode()
            )
        if token.lower() == b"contains" and not _ends_with_string(tokens[at + 1 :]):
            raise Err(
                "The second argument of contains() must be a quoted string in the FILTER of an index, "
                "because a value with a null byte can crash the search module"
            )


def fields_of_filter(expression: bytes) -> set[bytes]:
    """Return the fields that a FILTER uses. The result may also have names from its string literals."""
    return {found[1:].replace(b"\\", b"") for found in _FIELD.findall(expression)}


def exact_filter(expression: bytes) -> bytes:
    """Return a FILTER whose conditions first check that their fields exist, or `expression` if they all do.

    If a condition lacks a field, the first scan skips the document, but a write or a load indexes it.
    """
    try:
        tokens = _split_tokens(expression.strip())
    except Err:
        return expression  # `check_filter` reports the error
    changed = _guarded(tokens, 0)
    return expression if changed == tokens else b" ".join(changed)


def _guarded(tokens: list[bytes], nesting: int) -> list[bytes]:
    """Return an expression in which each operand of && and || is false if one of its fields is missing."""
    result: list[bytes] = []
    checked: set[bytes] | None = {b"@__key"}  # the fields that exist if all operands so far are true
    start = depth = 0
    for at, token in enumerate([*tokens, b"||"]):
        depth += (token == b"(") - (token == b")")
        if depth == 0 and token in (b"&&", b"||"):
            operand, start = tokens[start:at], at + 1
            result += [*_guarded_operand(operand, checked or {b"@__key"}, nesting), token]
            if checked is not None and len(operand) == 4 and operand[0].lower() == b"exists":
                checked.add(operand[2])
            checked = checked if token == b"&&" else None
    return result[:-1] if depth == 0 else tokens


def _guarded_operand(tokens: list[bytes], checked: set[bytes], nesting: int) -> list[bytes]:
    first = next((at for at, token in enumerate(tokens) if token != b"!"), 0)
    depths = list(accumulate((token == b"(") - (token == b")") for token in tokens[first:]))
    if len(depths) > 2 and all(depths[:-1]) and nesting < _NESTING_MAX:  # it is in parentheses
        return [*tokens[: first + 1], *_guarded(tokens[first + 1 : -1], nesting + 1), tokens[-1]]
    tested = {field for name, field in zip(tokens, tokens[2:], strict=False) if name.lower() == b"exists"}
    fields = sorted({token for token in tokens if token[:1] == b"@"} - tested - checked)
    guards = [token for field in fields for token in (b"exists", b"(", field, b")", b"&&")]
    return [b"(", *guards, *tokens, b")"] if guards else tokens


def _split_tokens(expression: bytes) -> list[bytes]:
    tokens, at = list[bytes](), 0
    while at < len(expression):
        if (found := _TOKEN.match(expression, at)) is None:
            raise Err(
                f"Syntax error at offset {at} of the FILTER {quoted(expression)}. To put a quote into a "
                "string, enclose the string in the other kind of quotes"
            )
        if len(tokens) == FILTER_TOKENS_MAX:
            raise Err(
                f"The FILTER has more than {FILTER_TOKENS_MAX:,} operands and operators, which can crash the "
                "search module: store its result in a field"
            )
        tokens.append(found[1])
        at = found.end()
    return tokens


def _ends_with_string(tokens: Sequence[bytes]) -> bool:
    """Return whether the last argument in the parentheses that begin `tokens` is a string literal."""
    depth = 0
    for at, token in enumerate(tokens):
        depth += (token == b"(") - (token == b")")
        if depth == 0:
            return tokens[at - 1][:1] in (b'"', b"'") and tokens[at - 2] == b","
    return False


def check_options(names: Collection[bytes]) -> None:
    """Raise Err if the options of FT.CREATE, given in upper case, can crash an engine together."""
    if b"NOFIELDS" in names and b"MAXTEXTFIELDS" in names:
        raise Err("NOFIELDS together with MAXTEXTFIELDS can crash the search module: omit MAXTEXTFIELDS")


def check_no_null_bytes(words: Sequence[bytes]) -> None:
    """Raise Err if a word has a null byte. The module ignores the rest of such a word, so it would read
    another definition than the one that was checked."""
    if any(b"\0" in word for word in words):
        raise Err("An index definition must not contain a null byte")


def check_fields(words: Sequence[bytes]) -> None:
    """Raise Err if one of the fields that follow SCHEMA can crash an engine."""
    for word in words:
        check_path(word)  # FT.ALTER does not show whether the index is on JSON
    upper = [word.upper() for word in words]
    for at in range(len(words) - 2):
        if upper[at] == b"VECTOR" and upper[at + 1] in (b"FLAT", b"HNSW"):
            _check_vector(upper[at + 3 : at + 3 + whole_number(words[at + 2], b"VECTOR")])


def without_unsafe_suffix_tries(words: Sequence[bytes]) -> list[bytes]:
    """Return the fields that follow SCHEMA, without WITHSUFFIXTRIE in the TAG fields that have INDEXEMPTY.

    The module's garbage collector crashes when it removes the empty tag from the trie. The trie only makes
    queries such as `*ing` faster, so omitting it keeps existing programs and snapshots usable.
    """
    upper, omitted = [word.upper() for word in words], set[int]()
    for tag_at in (at for at, word in enumerate(upper) if word == b"TAG"):
        options, at = dict[int, bytes](), tag_at + 1
        while at < len(upper) and upper[at] in _TAG_OPTIONS:
            options[at] = upper[at]
            at += 2 if upper[at] == b"SEPARATOR" else 1
        if b"INDEXEMPTY" in options.values():
            omitted.update(at for at, option in options.items() if option == b"WITHSUFFIXTRIE")
    return [word for at, word in enumerate(words) if at not in omitted]


def _check_vector(parameters: Sequence[bytes]) -> None:
    for name, value in zip(parameters[::2], parameters[1::2], strict=False):
        if (allowed := _VECTOR_RANGES.get(name)) and whole_number(value, name) not in allowed:
            raise Err(
                f"{name.decode()} must be between {allowed[0]} and {allowed[-1]}, because other values can "
                "crash the search module"
            )
