"""Refuses or corrects the index definitions that can crash RediSearch 2.10.

The module accepts these definitions, and fails later: when it scans the existing keys, indexes a write, loads
a snapshot or frees the index. The definition is in the log by then, so every engine of the shard fails, and
fails again after each restart. Documents can arrive at any time, so a definition must be safe for all values.

It also corrects a FILTER that the module would apply differently to a loaded snapshot (`exact_filter`).
"""

import re
from collections.abc import Collection, Sequence
from typing import Final

from azimuth.cluster.errors import Err
from azimuth.cluster.search.queries.exact_filters import guarded
from azimuth.cluster.search.queries.options import whole_number
from azimuth.cluster.search.queries.plan import quoted
from azimuth.cluster.search.queries.query_guards import check_divisors, check_path

FILTER_TOKENS_MAX: Final = 2_000  # the module evaluates and frees an expression recursively
_TOTAL_TOKENS_MAX: Final = 20 * FILTER_TOKENS_MAX  # with guards, which are mostly side by side in parentheses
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
    """Return a FILTER that cannot fail for any document (exact_filters.py), or `expression` if it is one.
    Raises Err if there is no such filter."""
    try:
        tokens = tuple(_split_tokens(expression.strip()))
    except Err:
        return expression  # `check_filter` reports the error
    if tokens.count(b"(") != tokens.count(b")") or (changed := guarded(tokens)) == tokens:
        return expression
    return b" ".join(_split_tokens(b" ".join(changed)))  # a restore applies the same limits


def _split_tokens(expression: bytes) -> list[bytes]:
    """Split a FILTER into tokens. Raises Err if one is unknown, or if the module may recurse too deeply. The
    depth of a parenthesis is at most its number of own tokens, plus the depth of its deepest inner one."""
    tokens, at, levels = list[bytes](), 0, [[0, 0]]
    while at < len(expression):
        if (found := _TOKEN.match(expression, at)) is None:
            raise Err(
                f"Syntax error at offset {at} of the FILTER {quoted(expression)}. To put a quote into a "
                "string, enclose the string in the other kind of quotes"
            )
        if found[1] == b")" and len(levels) > 1:
            inner = sum(levels.pop())
            levels[-1][1] = max(levels[-1][1], inner)
        levels[-1][0] += 1
        if sum(levels[-1]) + len(levels) > FILTER_TOKENS_MAX + 1 or len(tokens) == _TOTAL_TOKENS_MAX:
            raise Err(
                f"The FILTER has more than {FILTER_TOKENS_MAX:,} operands and operators, which can crash the "
                "search module: store its result in a field"
            )
        if found[1] == b"(":
            levels.append([0, 0])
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
