"""Converts the listpacks of an RDB file to another form (`packed.ListpackForm`), as a stream.

Everything else is copied byte for byte, including the version, the auxiliary fields and the types of Redis.
Only the checksum changes, and records that no engine reads are left out. The result of a file that needs no
change is that file.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from azimuth.cluster.rdb.encoding import UnknownType, crc64, quoted
from azimuth.cluster.rdb.module_data import AnyName
from azimuth.cluster.rdb.packed import ListpackForm
from azimuth.cluster.rdb.parser import Parser
from azimuth.cluster.rdb.values import Edit, apply_edits

_CHECKSUM_BYTES: Final = 8


class FileConverter:
    """The conversion of one file. Its methods raise RdbError if the file is damaged.

    An unknown type cannot be skipped, so the rest of such a file is copied unchanged. `unknown` is then
    the parser's error.
    """

    def __init__(self, form: ListpackForm) -> None:
        self.has_converted = False
        self.first_key = b""  # that was converted
        self.added_bytes = 0
        self.unknown: UnknownType | None = None
        self._edits: list[Edit] = []
        self.parser = Parser(AnyName(), form=form, on_edit=self._on_edit)
        self._input = bytearray()  # received, but not yet returned
        self._position = 0  # of `_input` in the file
        self._input_crc = self._output_crc = 0

    def _on_edit(self, edit: Edit) -> None:
        if not self.has_converted:
            self.has_converted, self.first_key = True, self.parser.key
        self.added_bytes += len(edit.data) - (edit.end - edit.begin)
        self._edits.append(edit)

    def feed(self, chunk: bytes) -> bytes:
        """Take the next bytes of the file, and return the next bytes of the result, if any."""
        self._input += chunk
        try:
            for _ in () if self.unknown else self.parser.feed(chunk):
                pass
        except UnknownType as error:
            self.unknown = error
        parsed = len(self._input) if self.unknown else self.parser.position - self._position
        size = min(parsed, (parsed if self.parser.is_complete else len(self._input)) - _CHECKSUM_BYTES)
        # The last bytes so far may be the checksum. An edit among them waits for the next chunk.
        if size <= 0 or (self._edits and self._edits[-1].end > self._position + size):
            return b""
        old = bytes(self._input[:size])
        new = apply_edits(old, self._position, self._edits)
        self._edits.clear()
        del self._input[:size]
        self._position += size
        self._input_crc, self._output_crc = crc64(old, self._input_crc), crc64(new, self._output_crc)
        return new

    def finish(self) -> bytes:
        """Return the last bytes of the result, after the whole file was fed."""
        if not self.unknown:
            self.parser.finish()
        # A checksum that is missing stays so, and so does one that is wrong, for the engine to report.
        is_right = self._input.startswith(self._input_crc.to_bytes(_CHECKSUM_BYTES, "little"))
        if is_right:
            self._input[:_CHECKSUM_BYTES] = self._output_crc.to_bytes(_CHECKSUM_BYTES, "little")
        return bytes(self._input)

    def convert(self, pieces: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the result for the whole file `pieces`."""
        yield from filter(None, map(self.feed, pieces))
        yield self.finish()


def two_forms_refusal(key: bytes) -> str:
    return (
        f"key {quoted(key)} has a value of 16,378 (or 2,097,146) bytes, which servers before and after "
        "Valkey 9.1 and Redis 8.8 encode differently, and the wrong encoding crashes them"
    )


def needs_conversion(pieces: Iterable[bytes], form: ListpackForm) -> bool:
    """Return whether converting the file `pieces` to `form` changes it. Raises RdbError if it is damaged."""
    converter = FileConverter(form)
    return any(converter.has_converted for _ in converter.convert(pieces))
