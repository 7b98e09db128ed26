"""Rewrites the FILTER of an index so that its evaluation cannot fail.

If a filter fails for a document, RediSearch 2.10 skips that document in the first scan, but indexes it on a
write or a load, so members would differ. Each condition therefore begins with *guards*, which make it false
if a field is missing or a value has the wrong type. Type guards use two functions that never fail: `upper`
returns null, which is less than any string, unless it gets a string; `abs` returns NaN, which equals any
number, unless it gets a number or a numeric string.
"""

from collections.abc import Collection
from itertools import accumulate, pairwise
from typing import Final, Literal

from azimuth.cluster.errors import Err

Tokens = tuple[bytes, ...]
_Type = Literal["number", "string", "any"]  # a "string" may also be null

_NESTING_MAX: Final = 100
_GUARDS_TOKENS_MAX: Final = 20_000  # of one condition
_LOGICAL: Final = (b"&&", b"||")
_ORDERING: Final = (b"<", b"<=", b">", b">=")
_ARITHMETIC: Final = (b"+", b"-", b"*", b"/", b"%", b"^")
# What a function's arguments must be: anything, Convertible to a number, a Number or a String. The
# other functions take one argument of any type.
_PARAMETERS: Final = {
    b"contains": ["SS"], b"parsetime": ["SS"], b"startswith": ["SS"], b"strlen": ["S"], b"substr": ["SNN"],
    b"timefmt": ["?", "??"], b"to_number": ["C"],
}  # fmt: skip
_RESULTS: Final[dict[bytes, _Type]] = {
    **dict.fromkeys(b"abs ceil contains exists exp floor log log2 sqrt startswith".split(), "number"),
    **dict.fromkeys((b"strlen", b"to_number"), "number"),
    **dict.fromkeys((b"lower", b"substr", b"upper"), "string"),
}
_CONVERTIBLE, _STRING, _NO_STRING = b"abs ( X ) != 0 - 1", b'upper ( X ) >= ""', b'upper ( X ) < ""'
_TESTS: Final = {"?": (), "C": (_CONVERTIBLE,), "N": (_CONVERTIBLE, _NO_STRING), "S": (_STRING,)}


def guarded(tokens: Tokens, known: frozenset[Tokens] = frozenset(), nesting: int = 0) -> Tokens:
    """Return an expression in which each operand of && and || has its guards, except those that are `known`
    to be true. Raises Err if the expression has no such form."""
    operands, operators = _split(tokens, _LOGICAL, stops_at_not=False)
    result, so_far = list[bytes](), known
    for at, (operand, operator) in enumerate(zip(operands, [*operators, b""], strict=True)):
        result += [*_guarded_operand(operand, so_far, nesting), operator]
        so_far = known if b"||" in operators[: at + 1] else so_far | {operand}
    return tuple(result[:-1])


def _guarded_operand(tokens: Tokens, known: frozenset[Tokens], nesting: int) -> Tokens:
    first = next((at for at, token in enumerate(tokens) if token != b"!"), 0)
    if _is_in_parentheses(tokens[first:]) and nesting < _NESTING_MAX:
        return *tokens[: first + 1], *guarded(tokens[first + 1 : -1], known, nesting + 1), b")"
    guards: list[Tokens] = []
    _add_guards(tokens, guards, nesting)
    missing = [token for guard in dict.fromkeys(guards) if guard not in known for token in (*guard, b"&&")]
    if len(missing) > _GUARDS_TOKENS_MAX:
        raise _too_complex()
    return (b"(", *missing, *tokens, b")") if missing else tokens


def _add_guards(tokens: Tokens, guards: list[Tokens], nesting: int) -> _Type:
    """Append the guards of an expression to `guards`, the innermost first, and return its type."""
    if nesting > _NESTING_MAX:
        if any(token[:1] == b"@" for token in tokens):
            raise _too_complex()
        return "any"
    for level in _LOGICAL, (b"==", b"!=", *_ORDERING), _ARITHMETIC:
        parts, operators = _split(tokens, level, stops_at_not=level is not _LOGICAL)
        if operators:
            operands = [(part, _add_guards(part, guards, nesting + 1)) for part in parts]
            for at, (left, right) in enumerate(pairwise(operands)):
                if operators[at] in _ORDERING:
                    first: tuple[Tokens, _Type] = ((), "number") if at else left
                    guards += [*_comparable(*first, *right), *_comparable(*right, *first)]
            if level is _ARITHMETIC:
                guards += [guard for operand in operands for guard in _tests("C", *operand)]
            return "number"
    if _is_in_parentheses(tokens):
        return _add_guards(tokens[1:-1], guards, nesting + 1)
    if tokens[:1] == (b"!",):
        _add_guards(tokens[1:], guards, nesting + 1)
        return "number"
    if _is_in_parentheses(tokens[1:]):
        return _add_guards_of_call(tokens[0].lower(), tokens[2:-1], guards, nesting + 1)
    text = b"".join(tokens)
    if text[:1] == b"@" and text != b"@__key":
        guards.append((b"exists", b"(", text, b")"))
        return "any"
    return "string" if text[:1] in b"@\"'" else "any" if text == b"NULL" else "number"


def _add_guards_of_call(name: bytes, tokens: Tokens, guards: list[Tokens], nesting: int) -> _Type:
    if name == b"exists" and len(tokens) == 1:
        return "number"
    arguments = _split(tokens, (b",",), stops_at_not=False)[0] if tokens else []
    if name == b"timefmt" and any(len(each) != 1 or each[0][:1] not in b"\"'" for each in arguments[1:]):
        raise Err(
            "The format of timefmt() must be a quoted string in the FILTER of an index, because replicas "
            "could otherwise select other documents"
        )
    types = [_add_guards(argument, guards, nesting) for argument in arguments]
    needs = next((each for each in _PARAMETERS.get(name, ["?"]) if len(each) == len(arguments)), None)
    if needs is None:
        guards.append((b"0",))  # a call with the wrong number of arguments always fails
    for need, argument, kind in zip(needs or "", arguments, types, strict=False):
        guards += _tests(need, argument, kind)
    return _RESULTS.get(name, "any")


def _tests(need: str, value: Tokens, kind: _Type) -> list[Tokens]:
    is_constant_string = kind == "string" and len(value) == 1
    is_met = kind == "number" if need in "CN" else is_constant_string
    return [] if is_met else [_filled(test, value) for test in _TESTS[need]]


def _comparable(one: Tokens, one_type: _Type, other: Tokens, other_type: _Type) -> list[Tokens]:
    """Return a guard that is false if `one` is a number, and `other` is a string that is not numeric."""
    if one_type == "string" or other_type == "number":
        return []
    is_no_number = () if one_type == "number" else _filled(_STRING + b" || abs ( X ) == 0 - 1 ||", one)
    return [(b"(", *is_no_number, *_filled(b"%b || %b" % (_NO_STRING, _CONVERTIBLE), other), b")")]


def _filled(test: bytes, value: Tokens) -> Tokens:
    return tuple(token for word in test.split() for token in (value if word == b"X" else (word,)))


def _split(
    tokens: Tokens, operators: Collection[bytes], *, stops_at_not: bool
) -> tuple[list[Tokens], Tokens]:
    """Return the operands and the `operators` outside of parentheses. An operator that begins an operand is
    a sign. With `stops_at_not`, the last operand may begin with !, which applies to all that follows."""
    parts, found, start, depth = [], [], 0, 0
    for at, token in enumerate(tokens):
        depth += (token == b"(") - (token == b")")
        if depth == 0 and token == b"!" and stops_at_not:
            break
        if depth == 0 and token in operators and at > start:
            parts.append(tokens[start:at])
            found.append(token)
            start = at + 1
    return [*parts, tokens[start:]], tuple(found)


def _is_in_parentheses(tokens: Tokens) -> bool:
    depths = list(accumulate((token == b"(") - (token == b")") for token in tokens))
    return len(depths) > 1 and all(depths[:-1]) and not depths[-1]


def _too_complex() -> Err:
    return Err(
        "The FILTER is nested too deeply to select the same documents on all replicas: store its result in a "
        "field"
    )
