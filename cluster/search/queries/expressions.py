"""Evaluates the APPLY and FILTER expressions that follow a GROUPBY across shards.

Earlier expressions run in the engines. Later ones need the merged groups, so the node evaluates them. It
supports all operators with the precedence of RediSearch 2.10, and the functions in `_FUNCTIONS`.
"""

import math
import operator
import re
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from azimuth.cluster.errors import Err
from azimuth.cluster.search.queries.plan import not_mergeable, quoted
from azimuth.cluster.search.queries.query_guards import without_strings
from azimuth.cluster.search.queries.rows import JsonMatches, Value, as_number, first_match, string_order

Expression = Callable[[Mapping[bytes, Value]], Value]
DEPTH_MAX: Final = 50
_TOKEN: Final = re.compile(
    rb"""\s*(\d+(?:\.\d+)?(?:[eE]-?\d+)?|@(?:[\w\x80-\xff]|\\.)+|[A-Za-z]\w*|"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'"""
    rb"|[=!<>]=|&&|\|\||[-+*/%^<>!(),])"
)
_NUMBER: Final = re.compile(rb"[-+]?(?:\d+(?:\.\d+)?(?:[eE]-?\d+)?|inf)")
_NULL: Final = re.compile(rb"(?<![@\w\x80-\xff])NULL\b")
_ESCAPE: Final = re.compile(rb"\\([^\w\x80-\xff]|_)")
# From the lowest precedence to the highest. All are left-associative.
_LEVELS: Final = [level.split() for level in (b"&& ||", b"== != < <= > >=", b"+ -", b"* / % ^")]


def _remainder(left: float, right: float) -> float:
    """Return the remainder of the truncated operands. Raises Err if `left` does not fit a 64-bit integer,
    because the engine's result then depends on its processor."""
    if not -(2**63) <= left < 2**63:
        raise not_mergeable(
            "% of a value that does not fit a 64-bit integer", "write @a - floor(@a / @b) * @b instead"
        )
    return math.fmod(math.trunc(left), math.trunc(right)) or 0.0  # never -0


def _power(base: float, exponent: float) -> float:
    """Raise `base` to `exponent` like C's pow, which returns a signed infinity where Python raises."""
    infinity = math.copysign(math.inf, base) if exponent % 2 == 1 else math.inf
    try:
        return infinity if base == 0 and exponent < 0 else math.pow(base, exponent)
    except OverflowError:
        return infinity


def _rounding(function: Callable[[float], int]) -> Callable[[float], float]:
    """Make `math.ceil` or `math.floor` keep infinities, NaN and the sign of zero, as in C."""
    return lambda number: math.copysign(function(number), number) if math.isfinite(number) else number


_ARITHMETIC: Final[dict[bytes, Callable[[float, float], float]]] = {
    b"+": operator.add,
    b"-": operator.sub,
    b"*": operator.mul,
    b"/": operator.truediv,
    b"%": _remainder,
    b"^": _power,
}
_COMPARISONS: Final = {b"<": operator.lt, b"<=": operator.le, b">": operator.gt, b">=": operator.ge}


def _calculate(function: Callable[..., float], *numbers: float) -> float:
    try:
        return float(function(*numbers))
    except OverflowError:
        return math.inf
    except ZeroDivisionError:
        return math.nan
    except ValueError:
        return math.inf - math.inf  # the processor's NaN, whose sign a reply shows


def _numeric(function: Callable[[float], float]) -> Callable[[Value], Value]:
    return lambda value: math.nan if (number := as_number(value)) is None else _calculate(function, number)


_FUNCTIONS: Final[dict[bytes, Callable[[Value], Value]]] = {
    b"abs": _numeric(abs),
    b"ceil": _numeric(_rounding(math.ceil)),
    b"floor": _numeric(_rounding(math.floor)),
    b"sqrt": _numeric(math.sqrt),
    b"exp": _numeric(math.exp),
    b"log": _numeric(lambda number: math.log(number) if number else -math.inf),
    b"log2": _numeric(lambda number: math.log2(number) if number else -math.inf),
    b"lower": lambda value: value.lower() if isinstance(value, bytes) else None,
    b"upper": lambda value: value.upper() if isinstance(value, bytes) else None,
    b"exists": lambda value: 1.0,  # a group has all its fields, also those that are null
}


def compile_expression(text: bytes, fields: Collection[bytes]) -> Expression:
    """Return a function that evaluates the expression `text` for a row that has `fields`. Raises Err if the
    expression is invalid or not supported."""
    parser = _Parser(text, fields)
    expression = parser.binary(0)
    parser.expect(b"")
    return expression


def check_no_null(text: bytes) -> None:
    """Raise Err if an expression uses NULL. RediSearch 2.10.5 evaluates it correctly for one row only, so the
    result would depend on the number of shards."""
    if _NULL.search(without_strings(text)):
        raise not_mergeable("An expression with NULL", "use exists(@field) before any GROUPBY")


def is_true(value: Value) -> bool:
    """Return whether a value passes a FILTER. Raises Err for the matches of a JSON path, which the engine
    always treats as false."""
    if isinstance(value, JsonMatches):
        raise _json_refusal()
    return bool(value)


def _json_refusal() -> Err:
    return not_mergeable("A condition on a JSON field after GROUPBY in DIALECT 3", "use DIALECT 2")


class _Parser:
    def __init__(self, text: bytes, fields: Collection[bytes]) -> None:
        self._text, self._fields = text.strip(), fields
        self._token, self._end, self._depth = b"", 0, 0
        self._advance()

    def _advance(self) -> bytes:
        """Return the current token, and read the next one. The token b"" is the end of the text."""
        current, found = self._token, _TOKEN.match(self._text, self._end)
        if found is None and self._end < len(self._text):
            raise self._syntax_error()
        self._token, self._end = (found[1], found.end()) if found else (b"", self._end)
        return current

    def _syntax_error(self) -> Err:
        return Err(f"Syntax error at offset {self._end} of the expression {quoted(self._text)}")

    def expect(self, token: bytes) -> None:
        if self._advance() != token:
            raise self._syntax_error()

    def binary(self, level: int) -> Expression:
        """Parse operands that are joined by the operators of `_LEVELS[level]`."""
        if level == len(_LEVELS):
            return self._operand()
        first, rest = self.binary(level + 1), list[tuple[bytes, Expression]]()
        while self._token in _LEVELS[level]:
            rest.append((self._advance(), self.binary(level + 1)))

        def evaluate(row: Mapping[bytes, Value]) -> Value:
            value = first(row)
            for symbol, operand in rest:
                if symbol == b"&&":
                    value = float(is_true(value) and is_true(operand(row)))
                elif symbol == b"||":
                    value = float(is_true(value) or is_true(operand(row)))
                else:
                    value = _operate(symbol, value, operand(row))
            return value

        return evaluate if rest else first

    def _nested(self, level: int) -> Expression:
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise Err(f"The expression is nested more than {DEPTH_MAX} levels deep")
        expression = self.binary(level)
        self._depth -= 1
        return expression

    def _operand(self) -> Expression:
        token = self._advance()
        if token == b"(":
            inner = self._nested(0)
            self.expect(b")")
            return inner
        if token == b"!":
            negated = self._nested(1)
            return lambda row: float(not is_true(negated(row)))
        if token[:1] == b"@":
            name = token[1:]
            if name not in self._fields:
                raise Err(f"Property {quoted(name)} not loaded nor in pipeline")
            return operator.itemgetter(name)
        if token[:1].isalpha() and self._token == b"(":
            return self._call(token)
        value = self._literal(token)
        return lambda row: value

    def _call(self, name: bytes) -> Expression:
        function = _FUNCTIONS.get(name.lower())
        if function is None:
            raise not_mergeable(
                f"The function {quoted(name)} after GROUPBY", "apply it before GROUPBY or in the client"
            )
        argument = self._operand()
        return lambda row: function(first_match(argument(row)))

    def _literal(self, token: bytes) -> Value:
        if token[:1] in (b'"', b"'"):
            return _ESCAPE.sub(rb"\1", token[1:-1])
        text = token + self._advance() if token in (b"-", b"+") else token
        if not _NUMBER.fullmatch(text):
            raise self._syntax_error()
        return float(text)


def _operate(symbol: bytes, left: Any, right: Any) -> float:
    """Apply an arithmetic or comparison operator. Raises Err if an operand has the wrong type."""
    if isinstance(left, list) or isinstance(right, list):
        raise not_mergeable("An operator on a list after GROUPBY", "apply it in the client")
    has_json = isinstance(left, JsonMatches) or isinstance(right, JsonMatches)
    left, right = first_match(left), first_match(right)
    if has_json and symbol not in _ARITHMETIC and not (isinstance(left, float) and isinstance(right, float)):
        raise _json_refusal()
    is_equality = symbol in (b"==", b"!=")
    if symbol not in _ARITHMETIC and (left is None or right is None):
        left, right = left is not None, right is not None  # null is less than any other value
    elif symbol in _ARITHMETIC or type(left) is not type(right):
        left, right = as_number(left), as_number(right)
        if not is_equality and None in (left, right):
            raise Err("Could not convert value to a number")
    elif isinstance(left, bytes):
        left, right = string_order(left), string_order(right)
    if symbol in _ARITHMETIC:
        return _calculate(_ARITHMETIC[symbol], left, right)
    if isinstance(left, float) and isinstance(right, float) and (math.isnan(left) or math.isnan(right)):
        left = right = 0.0  # in the engine, NaN equals every number
    return float((left == right) == (symbol == b"==") if is_equality else _COMPARISONS[symbol](left, right))
