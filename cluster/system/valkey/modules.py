"""The module files that an engine loads, such as JSON, search and Bloom filters.

The operator names each one as in Valkey's `loadmodule`: a path, then the module's arguments. Paths differ
between hosts, so nodes compare the names that the loaded modules report (shard/modules.py).
"""

import os
import re
import shlex
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from azimuth.cluster.errors import ConfigError, EngineError, shown
from azimuth.cluster.system.directory import expanded

# The path ends with the suffix of a shared library, so it may contain spaces without being quoted.
_PATH_AND_ARGUMENTS: Final = re.compile(r"(.*?\.(?:so|dylib)(?:\.\d+)*)\s+(.*)", re.DOTALL)
_ARGUMENTS_MAY_DIFFER: Final = frozenset({"search"})  # its arguments affect indexes and queries, but no key
# The settings of an engine that has a module. RedisJSON 2.8 corrupts the engine's memory if a flush frees its
# documents in a background thread. A module's name is unknown until it is loaded, so all modules get these.
MODULE_SETTINGS: Final = {"lazyfree-lazy-user-flush": "no", "replica-lazy-flush": "no"}


class ModuleFile(NamedTuple):
    """A shared library to load into an engine, and the arguments that it gets."""

    path: Path
    arguments: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.path} {shlex.join(self.arguments)}".rstrip()

    def option(self) -> str:
        """Return the engine's command line option that loads this module. It is one word, because the engine
        would take a separate argument such as `--reader-threads` for an option of its own."""
        return " ".join(["--loadmodule", *map(_quoted, (str(self.path), *self.arguments))])


class InstalledModule(NamedTuple):
    """A module file, with the name and version number that it reports once it is loaded."""

    file: ModuleFile
    name: str
    version: int

    @property
    def identity(self) -> str:
        """The name under which nodes compare this module, such as "search" or "bf(ERROR_RATE 0.001)".

        Commands are logged as they were typed. So arguments that may change what a command stores, such as a
        Bloom filter's default size, must be the same wherever the log is applied.
        """
        arguments = () if self.name in _ARGUMENTS_MAY_DIFFER else self.file.arguments
        return f"{self.name}({shlex.join(arguments)})" if arguments else self.name


def module_options(modules: Sequence[ModuleFile]) -> list[str]:
    """Return the command line options with which an engine loads `modules`."""
    settings = [word for name, value in MODULE_SETTINGS.items() for word in (f"--{name}", value)]
    return settings + [module.option() for module in modules] if modules else []


def versions_of(installed: Iterable[InstalledModule]) -> dict[str, int]:
    return {module.identity: module.version for module in installed}


def listed_modules(reply: object, files: Iterable[ModuleFile]) -> tuple[InstalledModule, ...]:
    """Return those of `files` that are in an engine's RESP2 reply to MODULE LIST. Modules that are built into
    the engine are left out."""
    assert isinstance(reply, list), f"MODULE LIST answered {reply!r}"
    rows = [dict(zip(row[::2], row[1::2], strict=True)) for row in reply]
    by_path = {row[b"path"]: (row[b"name"].decode(errors="replace"), max(0, row[b"ver"])) for row in rows}
    return tuple(InstalledModule(it, *by_path[bytes(it.path)]) for it in files if bytes(it.path) in by_path)


def _quoted(word: str) -> str:
    """Quote `word` in the syntax of Valkey's configuration file."""
    escaped = re.sub(r'["\\\x00-\x1f]', lambda found: f"\\x{ord(found[0]):02x}", word)
    return f'"{escaped}"'


def parse_module(text: str) -> ModuleFile:
    """Split `PATH [ARGUMENT...]`. The arguments are quoted as in a shell. Raises ConfigError if `text` is
    malformed."""
    found = _PATH_AND_ARGUMENTS.fullmatch(text.strip())
    path, arguments = found.groups() if found else (text.strip(), "")
    if not path or "\0" in text:
        raise ConfigError(f"module {shown(text)}: must be the path of a file, then its arguments if any")
    try:
        return ModuleFile(Path(path), tuple(shlex.split(arguments)))
    except ValueError:
        raise ConfigError(f"module {shown(text)}: a quote in its arguments is not closed") from None


def locate_modules(texts: Iterable[str], directory: Path | None = None) -> tuple[ModuleFile, ...]:
    """Parse `texts` and make their paths absolute, without looking for the files.

    `~` and `$HOME` are expanded. A relative path is resolved against `directory`, by default the current one.
    """
    base = (directory or Path()).absolute()
    return tuple(module._replace(path=base / expanded(module.path)) for module in map(parse_module, texts))


def find_modules(texts: Iterable[str], directory: Path | None = None) -> tuple[ModuleFile, ...]:
    """Return the modules that `texts` name, as `locate_modules` does. Raises EngineError if a file is
    missing, is not executable or is named twice."""
    modules = locate_modules(texts, directory)
    seen: set[Path] = set()
    for module in modules:
        if problem := _file_problem(module.path) or ("is named twice" if module.path in seen else ""):
            raise EngineError(f"module {str(module.path)!r}: {problem}")
        seen.add(module.path)
    return modules


def _file_problem(path: Path) -> str:
    """Return why the engine cannot load `path`, or "" if the file is there and executable."""
    if os.path.isdir(path):
        return "is a directory; name the .so file in it"
    if not os.path.isfile(path):
        return "no such file"
    if not os.access(path, os.R_OK | os.X_OK):
        return "the engine loads only files that are readable and executable; run `chmod +rx` on it"
    return ""
