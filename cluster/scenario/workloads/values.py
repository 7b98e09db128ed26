"""Values of a chosen size, which are checked byte for byte although a history holds only their labels.

A value of 70,000 bytes consists of a label and filler. The label, `v123:[70000]`, has the unique token and
the size. The filler follows from the label, so any process can verify a value without knowing its write.
Requests and histories hold labels: `expand` adds the filler when a request is sent, and `abbreviate` removes
it from a reply. A value with wrong filler is not abbreviated to its label, so the checkers report it as a
value that no client wrote.
"""

import hashlib
import random
import re
from dataclasses import dataclass
from typing import Final

# The filler repeats after a prime number of bytes, so that a shift by whole buffers or pages changes it. The
# period exceeds the window of the engine's compression, so that snapshots have the size of their values.
_PERIOD_BYTES: Final = 65_521
# The filler is binary and often contains CRLF. It has no `v`, which the invariants would take for a token.
_ALPHABET: Final = bytes.maketrans(b"stuv", b"\r\n\r\n")
_LABEL: Final = re.compile(rb"[\w-]{1,40}:\[([0-9]{1,8})\]")
_TEXT_BYTES_MAX: Final = 100  # no workload writes a longer value without a label


@dataclass(frozen=True, slots=True)
class ValueSizes:
    """The sizes of a workload's values. Without `choices`, every value is only its token."""

    choices: tuple[int, ...] = ()  # in bytes; all are equally likely
    percent: float = 100.0  # the share of the values that get one of these sizes
    count_max: int | None = None  # the most values of a run that get one

    @property
    def total_bytes_max(self) -> int | None:
        """The most bytes that the sized values of a run have together, or None if there is no limit."""
        if not self.choices:
            return 0
        return None if self.count_max is None else self.count_max * max(self.choices)


class SizeChooser:
    """A source of sizes for one workload's values, with its own random numbers."""

    def __init__(self, sizes: ValueSizes, rng: random.Random) -> None:
        self._sizes = sizes
        self._rng = rng
        self._count = 0

    def label(self, token: str, *, may_be_empty: bool = False) -> str:
        """Draw a size, and return the label of the value that has this size and begins with `token`.

        Returns `token` if the label would not fit into the size. Returns "" for the size 0 if `may_be_empty`
        is true, which only workloads that do not need unique values can allow.
        """
        sizes = self._sizes
        if not sizes.choices or self._count == sizes.count_max or self._rng.random() * 100 >= sizes.percent:
            return token
        self._count += 1
        size = self._rng.choice(sizes.choices)
        if size == 0 and may_be_empty:
            return ""
        label = f"{token}:[{size}]"
        return label if len(label) <= size else token


def expand(word: str) -> bytes:
    """Return the bytes to send for a word of a command: the whole value if `word` is a label."""
    encoded = word.encode()
    match = _LABEL.fullmatch(encoded) if word.endswith("]") else None
    return encoded if match is None else _value_of(encoded, int(match[1]))


def abbreviate(value: bytes) -> str:
    """Return the short text under which a history records the received `value`.

    Intact filler is removed, and any bytes behind it are kept. If the filler is wrong or incomplete, the text
    is the label and the position of the first wrong byte.
    """
    match = _LABEL.match(value)
    if match is None:
        return _text_of(value)
    label, expected = match[0].decode(), _value_of(match[0], int(match[1]))
    if value.startswith(expected):
        return label + _text_of(value[len(expected) :])
    pairs = enumerate(zip(value, expected, strict=False))
    position = next((position for position, (found, right) in pairs if found != right), None)
    return f"{label} cut at byte {len(value)}" if position is None else f"{label} wrong at byte {position}"


def token_of(value: object) -> str:
    """Return the unique token with which a label or a received value begins."""
    text = _text_of(value) if isinstance(value, bytes) else str(value)
    return text.partition(":")[0]


def size_of(label: object) -> int:
    """Return the size in bytes of the value with this label, or 0 if `label` is not a label."""
    match = _LABEL.fullmatch(label.encode()) if isinstance(label, str) else None
    return 0 if match is None else int(match[1])


def _value_of(label: bytes, size: int) -> bytes:
    filler_bytes = max(0, size - len(label))
    period = hashlib.shake_128(label).digest(min(filler_bytes, _PERIOD_BYTES)).translate(_ALPHABET)
    periods, rest = divmod(filler_bytes, _PERIOD_BYTES)
    return b"".join((label, *[period] * periods, period[:rest]))


def _text_of(data: bytes) -> str:
    if len(data) <= _TEXT_BYTES_MAX:
        return data.decode("ascii", "backslashreplace")
    return f"{_text_of(data[:_TEXT_BYTES_MAX])}… ({len(data)} bytes)"
