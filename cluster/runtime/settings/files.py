"""Watch cluster.toml and iam-keys.json, and pass their edits to the cluster-wide settings."""

import os
from collections.abc import Callable
from pathlib import Path

from azimuth.cluster.access.process import iam_keys
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.node.settings import ClusterSettings
from azimuth.cluster.runtime.settings.schema import is_iam_key, is_in_config, values_of, values_of_keys
from azimuth.cluster.system.config import ClusterConfig, load
from azimuth.cluster.types import Log


class FileWatcher:
    """A detector of changes to one file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._seen: tuple[int, int] | None = None

    def poll(self) -> int | None:
        """Return the file's modification time in Unix milliseconds if it has changed since the last call, or
        if this is the first call. Returns None otherwise, and while the file is missing."""
        try:
            found = os.stat(self._path)
        except OSError:
            return None
        before, self._seen = self._seen, (found.st_mtime_ns, found.st_ino)
        return None if self._seen == before else found.st_mtime_ns // 1_000_000


class SettingsFiles:
    """The two files in which an operator can edit settings. A missing or invalid file changes nothing."""

    def __init__(
        self,
        config: ClusterConfig,
        config_path: Path,
        settings: ClusterSettings,
        log: Log,
        on_reloaded: Callable[[ClusterConfig], None],
    ) -> None:
        """Read the files as at a node's startup. `config` is what the node has loaded from `config_path`.
        `on_reloaded` gets the contents of that file after each change, for the settings of this node only."""
        self._config_path = config_path
        self._settings = settings
        self._log = log
        self._on_reloaded = on_reloaded
        self._config_error = ""  # why the last read of cluster.toml failed
        self._config_file = FileWatcher(config_path)
        self._key_file = FileWatcher(config_path.parent / iam_keys.NAME)
        settings.read_file(values_of(config), is_in_config, None)
        if self._key_file.poll() is not None:
            self._read_keys(None)

    def poll(self) -> None:
        """Read each file that has changed. Call this periodically."""
        if (edited_ms := self._config_file.poll()) is not None:
            self._read_config(edited_ms)
        if (edited_ms := self._key_file.poll()) is not None:
            self._read_keys(edited_ms)

    def problems(self) -> list[str]:
        """Return a message for `azimuth status` if cluster.toml is invalid, otherwise []."""
        if not self._config_error:
            return []
        return [f"it could not restart, because its cluster.toml is invalid ({self._config_error})"]

    def _read_config(self, edited_ms: int) -> None:
        try:
            config = load(self._config_path)
        except ConfigError as error:
            self._log.warning("parameters_not_read", reason=str(error))
            self._config_error = str(error)
            return
        self._config_error = ""
        self._settings.read_file(values_of(config), is_in_config, edited_ms)
        self._on_reloaded(config)

    def _read_keys(self, edited_ms: int | None) -> None:
        try:
            keys = iam_keys.load(self._config_path.parent)
        except ConfigError as error:
            self._log.warning("iam_keys_not_read", reason=str(error))
            return
        self._settings.read_file(values_of_keys(keys), is_iam_key, edited_ms)
