"""Makes the values in an exported RDB file readable for the server that will load it."""

import os
from pathlib import Path
from typing import Final

from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.store import open_new, write_all
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.rdb.encoding import COMMON_VERSION, VALKEY_VERSION
from azimuth.cluster.rdb.engine_format import EngineFormat, format_of_release
from azimuth.cluster.rdb.file_conversion import FileConverter, two_forms_refusal
from azimuth.cluster.rdb.packed import ListpackForm
from azimuth.cluster.rdb.parser import HEADER_BYTES, parse_header
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.trial import probe_format

_EXAMPLE: Final = "such as `--for valkey-9.0.3`, `--for redis-8.8.0`, or `--for ./valkey-server`"


def format_of_server(server: str) -> EngineFormat:
    """Return the format of `server`, which is a release or an executable. Raises AzimuthError."""
    if found := format_of_release(server):
        return found
    if os.sep not in server and not server.endswith("-server"):
        raise ConfigError(f"--for {server}: name a release from 7.0 on, or its executable, {_EXAMPLE}")
    return probe_format(find_engine(server))


def make_readable(rdb: Path, server: EngineFormat | None) -> str:
    """Convert the file `rdb` for `server`, and return which servers it needs if not all from 7.2 on load it.

    Raises ConfigError if `server` cannot load the file, or if `server` is None and the file has a value that
    servers encode differently. Raises OSError if the file cannot be rewritten.
    """
    with rdb.open("rb") as file:
        version = parse_header(file.read(HEADER_BYTES))
    needs = _servers_for(version)
    if server is not None and not server.reads(version):
        raise ConfigError(f"that server cannot load {rdb.name}, which needs {needs}")
    form = ListpackForm.UNKNOWN if server is None else server.form
    converter = FileConverter(form)
    if any(converter.has_converted for _ in converter.convert(DataFile(rdb).pieces())):
        if server is None:
            why = two_forms_refusal(converter.first_key)
            raise ConfigError(f"{why}: name the server that will load the files, {_EXAMPLE}")
        with open_new(beside := rdb.with_suffix(".new")) as descriptor:
            for piece in FileConverter(form).convert(DataFile(rdb).pieces()):
                write_all(descriptor, piece)
            os.fsync(descriptor)
            beside.replace(rdb)
    return needs if version > COMMON_VERSION else ""


def _servers_for(version: int) -> str:
    if version == VALKEY_VERSION:
        return "Valkey 9, because hash fields expire or the engine was Valkey 9.0"
    product = (
        "a Valkey" if version > VALKEY_VERSION else "a Redis" if version > COMMON_VERSION else "a server"
    )
    return f"{product} that reads RDB version {version}"
