"""Refuses the expressions and JSON paths of a query that can crash RediSearch 2.10."""

import re
from collections.abc import Sequence
from typing import Final

from azimuth.cluster.errors import Err
from azimuth.cluster.search.queries.plan import quoted

OPERATORS_MAX: Final = 4_000  # the module evaluates and frees an expression recursively
PATH_BYTES_MAX: Final = 4_096
PATH_SEARCHES_MAX: Final = 4  # filters and `..`; the time that RedisJSON needs grows exponentially with them
_PATH_SEARCH: Final = re.compile(rb"\[\s*+\?|\.\.")
_HUGE_INDEX: Final = re.compile(rb"[\[,:]\s*+-?\d{19}")
_STRING: Final = re.compile(rb"\"[^\"\n]*+\"|'[^'\n]*+'")
_MODULO: Final = re.compile(rb"%\s*(-?\d+(?:\.\d+)?(?:[eE]-?\d+)?)?")
_OPERATOR: Final = re.compile(rb"[=!<>]=|&&|\|\||[-+*/%^<>!(]")


def check_expression(expression: bytes) -> None:
    """Raise Err if the expression of an APPLY or FILTER step can crash the engine."""
    check_divisors(expression)
    if sum(1 for _ in _OPERATOR.finditer(without_strings(expression))) > OPERATORS_MAX:
        raise Err(
            f"The expression has more than {OPERATORS_MAX:,} operators, which can crash the search module: "
            "split it into several steps"
        )


def without_strings(expression: bytes) -> bytes:
    """Return `expression` with empty string literals, unless an escaped quote makes their ends unclear."""
    has_escaped_quote = b'\\"' in expression or b"\\'" in expression
    return expression if has_escaped_quote else _STRING.sub(b'""', expression)


def check_divisors(expression: bytes) -> None:
    """Raise Err unless the divisor of each `%` in `expression` is a number that cannot crash the engine.
    RediSearch 2.10 truncates both operands, and then divides by 0, or the smallest integer by -1."""
    for found in _MODULO.finditer(without_strings(expression)):
        if found[1] is None or -2 < float(found[1]) < 1:
            raise Err(
                "The divisor of % must be a constant of at least 1, because others can crash the search "
                "module: write @a - floor(@a / @b) * @b instead"
            )


def check_returned_fields(fields: Sequence[bytes]) -> None:
    """Raise Err if a JSON path among the arguments of RETURN or LOAD can crash the engine."""
    for field in fields:
        if field.startswith((b"$", b"@$")):
            check_path(field)


def check_path(path: bytes) -> None:
    """Raise Err if the name of a field can crash or block RedisJSON when it is read as a JSON path."""
    if len(path) > PATH_BYTES_MAX:
        problem = f"is longer than {PATH_BYTES_MAX:,} bytes"
    elif path.decode("utf-8", "ignore").encode() != path:
        problem = "is not valid UTF-8"
    elif _HUGE_INDEX.search(path):
        problem = "has an array index of more than 18 digits"
    elif len(_PATH_SEARCH.findall(path)) > PATH_SEARCHES_MAX:
        problem = f"has more than {PATH_SEARCHES_MAX} filters or '..'"
    else:
        return
    raise Err(f"The field {quoted(path)} {problem}, which can crash the search module")
