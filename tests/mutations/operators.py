"""Lists the mechanical mutations of a Python or C file: flipped comparisons, dropped calls and off-by-one
errors.

Assertions and log calls are left alone, because a change of them breaks no guarantee. Mutation libraries do
not fit here: each covers one of the two languages, and runs its own test command on all mutations of a file.
"""

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import accumulate, pairwise

from pygments.lexers import CLexer
from pygments.token import Comment, String

FLIPPED, DROPPED, OFF_BY_ONE = "flipped comparison", "dropped call", "off by one"
OPPOSITES = {"==": "!=", "<": ">=", ">": "<=", "is": "is not", "in": "not in"}
OPPOSITES |= {opposite: operator for operator, opposite in OPPOSITES.items()}
BOUNDARIES = {"<": "<=", "<=": "<", ">": ">=", ">=": ">"}
LOG_METHODS = {"debug", "info", "warning", "error"}

_PYTHON_COMPARISON = re.compile(rb"[=!<>]=|[<>]|\bis not\b|\bnot in\b|\bis\b|\bin\b")
_PYTHON_FUNCTION = re.compile(rb"(?m)^ *def (\w+)")
_C_FUNCTION = re.compile(rb"(?m)^\w[\w *]*?(\w+)\(")
_C_COMPARISON = re.compile(rb"(?<=\s)([=!<>]=|[<>])(?=\s)")
_C_STEP = re.compile(rb"(?<=[\w)\]]) [+-] 1\b(?! *(?:[*/.]|<<))")
_C_CALL = re.compile(rb"(?m)^ +(?!return\b|if\b|for\b|while\b|switch\b)(\w+\([^;{}]*\));")
_C_ASSERTION = re.compile(rb"\b(INVARIANT|_Static_assert)\([^;]*;")

Change = tuple[str, int, int, bytes]  # the kind, the start and end in bytes, and the replacement


@dataclass(frozen=True, slots=True)
class Mutation:
    """One change of a file. `start` and `end` count bytes."""

    file: str  # relative to the repository
    kind: str
    start: int
    end: int
    replacement: bytes
    line: int
    function: str  # the last one that begins before the change
    old: str  # the affected lines, without indentation and line breaks
    new: str

    @property
    def changes_c(self) -> bool:
        return self.file.endswith(".c")

    @property
    def key(self) -> tuple[str, str, str, str]:
        """The identity of the mutation in harmless.py, which changes of other lines do not affect."""
        return self.file, self.function, self.old, self.new

    @property
    def place(self) -> str:
        return f"{self.file}:{self.line}"

    def apply(self, source: str) -> str:
        data = source.encode()
        return (data[: self.start] + self.replacement + data[self.end :]).decode()

    def __str__(self) -> str:
        return f"{self.place}: {self.function}: {self.kind}: `{self.old}` becomes `{self.new}`"


def mutations_of(file: str, source: str) -> list[Mutation]:
    """Return all mutations of `source`, which is the text of `file`, in the order of their positions."""
    data, found = source.encode(), []
    functions = list((_C_FUNCTION if file.endswith(".c") else _PYTHON_FUNCTION).finditer(data))
    for kind, start, end, replacement in _c_changes(source) if file.endswith(".c") else _python_changes(data):
        before = data[data.rfind(b"\n", 0, start) + 1 : start]
        after = data[end:].partition(b"\n")[0]
        old, new = (
            " ".join((before + part + after).decode().split()) for part in (data[start:end], replacement)
        )
        line = data.count(b"\n", 0, start) + 1
        function = next((one[1].decode() for one in reversed(functions) if one.start() < start), "")
        found.append(Mutation(file, kind, start, end, replacement, line, function, old, new))
    return sorted(found, key=lambda mutation: (mutation.start, mutation.kind))


def _comparison_changes(match: re.Match[bytes]) -> Iterator[Change]:
    operator = match[0].decode()
    yield FLIPPED, *match.span(), OPPOSITES[operator].encode()
    if operator in BOUNDARIES:
        yield OFF_BY_ONE, *match.span(), BOUNDARIES[operator].encode()


def _python_changes(data: bytes) -> Iterator[Change]:
    line_starts = [0, 0, *accumulate(map(len, data.splitlines(keepends=True)))]

    def start_of(node: ast.expr) -> int:
        return line_starts[node.lineno] + node.col_offset

    def end_of(node: ast.expr) -> int:
        return line_starts[node.end_lineno] + node.end_col_offset

    for node in _mutable_nodes(ast.parse(data), is_in_function=False):
        match node:
            case ast.Compare():
                for left, right in pairwise([node.left, *node.comparators]):
                    yield from _comparison_changes(
                        _PYTHON_COMPARISON.search(data, end_of(left), start_of(right))
                    )
            case ast.Expr(value=ast.Call() as call):
                yield DROPPED, start_of(call), end_of(call), b"pass"
            case ast.BinOp(op=ast.Add() | ast.Sub(), right=ast.Constant(value=1) as one):
                yield OFF_BY_ONE, start_of(one), end_of(one), b"0"


def _mutable_nodes(node: ast.AST, *, is_in_function: bool) -> Iterator[ast.AST]:
    """Yield the nodes inside functions, without assertions, log calls and the texts of messages."""
    match node:
        case ast.Assert() | ast.JoinedStr():
            return
        case ast.Expr(value=ast.Call(func=ast.Attribute(attr=method))) if method in LOG_METHODS:
            return
    if is_in_function:
        yield node
    for child in ast.iter_child_nodes(node):
        yield from _mutable_nodes(child, is_in_function=is_in_function or isinstance(node, ast.FunctionDef))


def _c_changes(source: str) -> Iterator[Change]:
    code = _c_code(source)
    for match in _C_COMPARISON.finditer(code):
        yield from _comparison_changes(match)
    for match in _C_STEP.finditer(code):
        yield OFF_BY_ONE, *match.span(), b""
    for match in _C_CALL.finditer(code):
        yield DROPPED, *match.span(1), b"(void)0"


def _c_code(source: str) -> bytes:
    """Return `source` with spaces in place of its comments, strings, directives and assertions."""
    code = b"".join(
        _blank(text.encode()) if token in Comment or token in String else text.encode()
        for _, token, text in CLexer().get_tokens_unprocessed(source)
    )
    return _C_ASSERTION.sub(lambda match: _blank(match[0]), code)


def _blank(text: bytes) -> bytes:
    return re.sub(rb"[^\n]", b" ", text)
