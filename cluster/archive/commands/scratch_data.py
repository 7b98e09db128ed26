"""Turns the replayed data in a temporary engine into a restore's data file, or reads them for an undo."""

import hashlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import google_crc32c

from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.restore.shard_link import Words, ask_raw
from azimuth.cluster.backups.commands.scratch_engine import Scratch
from azimuth.cluster.errors import ConfigError, EngineError
from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.proof_keys import PREFIX, is_proof_key
from azimuth.cluster.runtime.valkey.module_digest import combined, digest_commands
from azimuth.cluster.runtime.valkey.negative_zero import normalize_as_on_load
from azimuth.cluster.runtime.valkey.rdb_transfer import receive_dump
from azimuth.cluster.shard.routing.slots import key_slots
from azimuth.cluster.types import SLOT_COUNT

SCAN_KEYS: Final = 2_000
_SHIFT: Final = load_lua(__file__, "shift_expiry.lua").decode()

OnKeys = Callable[[int, int], None]  # progress callback; gets the keys that are done, and their total


class ScratchData:
    """The data of a temporary engine after a replay. Where the engine supports it, no key expires, and
    expired keys stay visible."""

    def __init__(self, scratch: Scratch) -> None:
        self._scratch = scratch
        self._pool_owner = scratch.client  # it would close all connections if `scratch` replaced it
        client = self._client = scratch.client.client()  # one connection, which keeps its state
        self.keeps_expired = bool(client.config_get("import-mode"))
        if self.keeps_expired:
            client.config_set("import-mode", "yes")
        client.execute_command("REPLICAOF", "NO", "ONE")
        if self.keeps_expired:
            client.execute_command("CLIENT", "IMPORT-SOURCE", "ON")

    def shift_expiry(self, by_ms: int, on_keys: OnKeys) -> None:
        """Add `by_ms` to the expiry time of every key and hash field. Raises ConfigError if the engine has
        already deleted expired keys."""
        if not self.keeps_expired:
            raise ConfigError("--shift-expiry needs Valkey 8.1 or later as the engine")
        client, with_fields = self._client, int(self._scratch.has_expiring_fields())
        # SCAN returns a key twice only if the table is resized meanwhile.
        client.execute_command("DEBUG", "DICT-RESIZING", 0)
        counts = {database: keys for database, (keys, some) in self._scratch.key_counts().items() if some}
        done = 0
        for database in counts:
            client.select(database)
            cursor = None
            while cursor != b"0":
                cursor, keys = client.eval(_SHIFT, 0, cursor or 0, by_ms, with_fields, SCAN_KEYS)
                on_keys(done := done + keys, sum(counts.values()))

    def keep_only(self, ranges: Sequence[SlotRange], on_keys: OnKeys) -> None:
        """Delete the keys outside the slots `ranges`, and the test keys of the console and the demo."""
        client, slots = self._client, {slot for first, last in ranges for slot in range(first, last + 1)}
        pattern = f"{PREFIX}*" if len(slots) == SLOT_COUNT else None
        counts, done = self._scratch.keys_of_databases(), 0
        for database in counts:
            client.select(database)
            cursor = None
            while cursor != 0:
                cursor, keys = client.scan(cursor or 0, match=pattern, count=SCAN_KEYS)
                pairs = zip(keys, key_slots(keys), strict=True)
                if unwanted := [key for key, slot in pairs if slot not in slots or is_proof_key(key)]:
                    client.delete(*unwanted)
                on_keys(min(done := done + SCAN_KEYS, sum(counts.values())), sum(counts.values()))

    def ask(self, database: int, commands: Sequence[Words]) -> list[Any]:
        """Run `commands` in `database`, and return their raw replies. Raises EngineError if one fails."""
        _, *replies = ask_raw(self._client, [("SELECT", database), *commands])
        if error := next((reply for reply in replies if isinstance(reply, Exception)), None):
            raise EngineError(f"the temporary engine cannot read the archived data: {error}")
        return replies

    def dump_functions(self) -> bytes:
        return bytes(self._client.execute_command("FUNCTION", "DUMP"))

    def replace_functions(self, dumped: bytes) -> None:
        self._client.execute_command("FUNCTION", "RESTORE", dumped, "FLUSH")

    def digest(self) -> str:
        """Return the digest that an engine reports after loading these data from a file."""
        self._client.execute_command(*normalize_as_on_load())
        _, of_modules, _ = ask_raw(self._client, digest_commands(as_saved=True))
        if isinstance(of_modules, Exception):
            raise EngineError(f"the engine cannot compute the digest of its modules' values: {of_modules}")
        return combined(self._client.execute_command("DEBUG", "DIGEST").decode(), of_modules)

    def dump(self, file: DataFile, engine_version: str) -> tuple[int, str, int]:
        """Write the data to the encrypted `file`. Returns its size, SHA-256 and CRC-32C. Raises OSError or
        EngineError."""
        assert file.keys is not None
        client: Any = self._client
        client.config_set("repl-diskless-sync", "yes", "repl-diskless-sync-delay", 0)
        socket_path = Path(client.config_get("unixsocket")["unixsocket"])
        receive_dump(socket_path, engine_version.split()[-1], file.path, file.keys)
        size, sha256, crc = 0, hashlib.sha256(), 0
        for piece in file.pieces():
            size, crc = size + len(piece), google_crc32c.extend(crc, piece)
            sha256.update(piece)
        return size, sha256.hexdigest(), crc
