"""Resolves the variables of Lua 5.1 source: where each is used, and which values it can have.

The parser does not validate. Its result for code that does not compile has no meaning.
"""

import re
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

_TOKEN: Final = re.compile(rb'\.?\d[\w.]*|\w+|"[^"]*"|\.{1,3}|[=~<>]=|\S')
_BINARY: Final = frozenset(b"+ - * / % ^ .. == ~= < <= > >= and or".split())
_PREFIX: Final = frozenset(b"not - #".split())


@dataclass(slots=True, eq=False)
class Function:
    parent: Function | None
    upvalues: dict[Variable, None] = field(default_factory=dict)  # in the order of their first use


@dataclass(slots=True, eq=False)
class Variable:
    """A variable, or a value without a name. Positions are offsets in the source."""

    name: bytes
    owner: Function | None = None  # None unless it is local
    declared_at: int = 0  # the end of its name; 0 if it is implicit
    ready_at: int = 0  # the end of its declaration, where a statement may follow
    uses: list[tuple[int, Function]] = field(default_factory=list)
    sources: list[Variable] = field(default_factory=list)  # from which it may get its value


COMPUTED: Final = Variable(b"")


class Scopes:
    """The variables of a chunk, whose comments and strings are blanked out (`lua.blanked`).

    A string is a `Variable` whose name has the quotes. So is an element of a global table, as `NAME[]`.
    """

    def __init__(self, bare: bytes, predeclared: Iterable[bytes] = ()) -> None:
        self._tokens = [*_TOKEN.finditer(bare)]
        self._words = [*(token[0] for token in self._tokens), b""]
        self._at = self._items = 0
        self.main = self._function = Function(None)
        self.functions: list[Function] = []  # each follows its parent
        self.predeclared = [Variable(name, self.main) for name in predeclared]
        self._visible = {variable.name: variable for variable in self.predeclared}
        self._parameters: dict[Variable, list[Variable]] = {}  # of `local function`
        self._calls = defaultdict[Variable, list[list[list[Variable]]]](list)
        self.first_arguments: dict[int, list[Variable]] = {}  # by the end of the called expression
        self.items_max = 0  # an upper bound of the items in open lists
        with suppress(IndexError, RecursionError):
            self._block([])
        for variable, parameters in self._parameters.items():
            if len(calls := self._calls[variable]) == len(variable.uses):  # all callers are known
                for place, parameter in enumerate(parameters):
                    parameter.sources[:1] = [one for call in calls for one in _value_at(call, place)]

    def _take(self) -> bytes:
        self._at += 1
        return self._words[self._at - 1]

    def _maybe_take(self, word: bytes) -> bool:
        return self._words[self._at] == word and bool(self._take())

    def _new(self, name: bytes, declared_at: int) -> Variable:
        return Variable(name, self._function, declared_at, sources=[COMPUTED])

    def _names(self) -> list[Variable]:
        variables = list[Variable]()
        while not variables or self._maybe_take(b","):
            variables.append(self._new(self._take(), self._tokens[self._at - 1].end()))
        return variables

    def _declare(self, variables: list[Variable]) -> None:
        for variable in variables:
            variable.ready_at, self._visible[variable.name] = self._tokens[self._at - 1].end(), variable

    def _block(self, declared: list[Variable]) -> None:
        """Parse the statements up to and including `end`, or `until` and its condition."""
        outer, self._visible = self._visible, self._visible.copy()
        self._declare(declared)
        while (word := self._take()) not in (b"end", b"until", b""):
            if word in (b"do", b"if", b"repeat"):
                self._block([])
            elif word in (b"else", b"elseif"):
                self._visible = outer.copy()
            elif word == b"for":
                variables, _, _, _ = self._names(), self._take(), self._list(), self._take()
                self._block(variables)
            elif word == b"local":
                self._local()
            elif word == b"function" and self._words[self._at] != b"(":
                target, is_method = self._use(), False
                while self._words[self._at] != b"(":
                    is_method |= self._take() == b":"
                target.sources.append(COMPUTED)
                self._body([b"self"] if is_method else [])
            elif word not in (b"then", b"while", b"return", b"break", b";"):
                self._at -= 1
                targets = self._list()
                values = self._list() if self._maybe_take(b"=") else []
                for place, (target, *_) in enumerate(targets if values else ()):
                    if target.owner is not None:
                        target.sources += _value_at(values, place)
        if word == b"until":
            self._list()
        self._visible = outer

    def _local(self) -> None:
        is_function, variables = self._maybe_take(b"function"), self._names()
        if is_function:
            self._declare(variables)
            self._parameters[variables[0]] = self._body([])
        else:
            values = self._list() if self._maybe_take(b"=") else []
            for place, variable in enumerate(variables):
                variable.sources = [*_value_at(values, place)] if values else []
        self._declare(variables)

    def _body(self, implicit: list[bytes]) -> list[Variable]:
        """Parse a function from its opening parenthesis on, and return its parameters."""
        outer, visible = self._function, self._visible
        self._function = Function(outer)
        self.functions.append(self._function)
        self._take()
        parameters = [] if self._words[self._at] == b")" else self._names()
        self._take()
        implicit += [b"arg" for parameter in parameters if parameter.name == b"..."]
        self._visible = visible | {name: self._new(name, 0) for name in implicit}
        self._block([parameter for parameter in parameters if parameter.name != b"..."])
        self._function, self._visible = outer, visible
        return parameters

    def _use(self) -> Variable:
        function, name = self._function, self._take()
        if (variable := self._visible.get(name)) is None:
            return Variable(name)
        variable.uses.append((self._tokens[self._at - 1].start(), function))
        while function is not variable.owner and function.parent is not None:
            function.upvalues[variable], function = None, function.parent
        return variable

    def _list(self, closing: bytes = b"") -> list[list[Variable]]:
        """Parse a list of expressions or fields, and return the possible values of each."""
        values, items = list[list[Variable]](), self._items
        while not (closing and self._maybe_take(closing)):
            if closing == b"}" and self._words[self._at + 1] == b"=":
                self._at += 2
            self._items += closing != b"}" or len(values) < 50  # a table stores its items in batches
            self.items_max = max(self.items_max, self._items)
            values.append(self._expression())
            if self._words[self._at] in ((b",", b";", b"=") if closing else (b",",)):
                self._at += 1
            elif not closing:
                break
        self._items = items
        return values

    def _expression(self) -> list[Variable]:
        values, before = [], b"or"
        while True:
            if self._words[self._at] in _PREFIX:
                before = self._take()
                continue
            value, after = self._operand(), self._words[self._at]
            if after == b"or" or after not in _BINARY:  # the left side of `and` yields only false or nil
                values.append(value if before in (b"and", b"or") else COMPUTED)
            if after not in _BINARY:
                return values
            before = self._take()

    def _operand(self) -> Variable:
        word, value = self._words[self._at], COMPUTED
        if (word[:1].isalpha() or word[:1] == b"_") and word not in (b"function", b"nil", b"true", b"false"):
            value = self._use()
        elif self._take() == b"(":
            self._expression(), self._take()
        else:
            if word == b"function":
                self._body([])
            elif word in (b"{", b"["):
                self._list(b"}" if word == b"{" else b"]")
            return Variable(word) if word[:1] == b'"' else COMPUTED
        while (word := self._words[self._at])[:1] in (b"(", b"[", b"{", b":", b'"') or word == b".":
            end, before, value = self._tokens[self._at - 1].end(), value, COMPUTED
            if self._take() in (b".", b":"):
                self._at += 1
            elif word == b"(":
                self._calls[before].append(arguments := self._list(b")"))
                self.first_arguments[end] = _value_at(arguments, 0)
            elif word in (b"[", b"{"):
                self._list(b"}" if word == b"{" else b"]")
                value = Variable(before.name + b"[]") if word == b"[" and before.owner is None else COMPUTED
        return value


def _value_at(values: list[list[Variable]], place: int) -> list[Variable]:
    """Return the possible values at `place` in a list, whose last expression may yield several."""
    return values[place] if place < len(values) else [COMPUTED]


def origins(values: Iterable[Variable]) -> set[bytes]:
    """Return the names of the strings, elements and globals that `values` can hold, or b"" if computed."""
    seen, pending = set[Variable](), list(values)
    while pending:
        if (variable := pending.pop()) not in seen:
            seen.add(variable)
            pending += variable.sources
    return {variable.name for variable in seen if variable.owner is None}
