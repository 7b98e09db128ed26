"""Shared by the commands of `azimuth snapshot`: the choice of the store, and the progress display."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click
from rich.progress import BarColumn, Progress, TaskProgressColumn, TimeRemainingColumn

from azimuth.cli.output import progress_lines, stderr_console, text_column
from azimuth.cluster.backups.commands.catalog import MANIFEST, Report, check_any_name
from azimuth.cluster.backups.commands.known_stores import open_for_reading, open_for_writing
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.backups.commands.store import SnapshotRepository
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.settings import effective_config
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.progress import Part
from azimuth.cluster.operations.progress import size_text as size_text
from azimuth.cluster.system.config import SnapshotSettings

store_option = click.option(
    "--store",
    envvar="AZIMUTH_STORE",
    help="A directory or s3://BUCKET/PREFIX (or set AZIMUTH_STORE).  "
    "[default: that of `snapshot schedule`, or snapshots in --dir]",
)


def key_provider(directory: Path) -> str:
    """Return where the cluster in `directory` keeps its master encryption key, such as `file:PATH` or
    `kms:KEY`. Returns "" if there is no encrypted cluster."""
    launcher = Launcher(directory)
    return launcher.config.encryption if launcher.exists() else ""


def open_store(store: str | None, directory: Path) -> SnapshotRepository:
    """Open the snapshot store at the location `store`. If that is None, open the snapshot store of the
    cluster in `directory`, which works even after the cluster was deleted."""
    return open_for_reading(Launcher(directory), _location(store, directory))


def open_target(store: str | None, directory: Path) -> SnapshotRepository:
    """Open a store like `open_store`, to write a backup of the cluster in `directory` into it."""
    return open_for_writing(Launcher(directory), _location(store, directory), warn)


def _location(store: str | None, directory: Path) -> str:
    if store is not None:
        return store
    launcher = Launcher(directory)
    return (effective_config(launcher).snapshots if launcher.exists() else SnapshotSettings()).store_in(
        directory
    )


def warn(message: str) -> None:
    click.echo(f"azimuth: warning: {message}", err=True)


def store_with(name: str | None, store: str | None, directories: Sequence[Path]) -> SnapshotRepository:
    """Open the store at the location `store`. If that is None, open the first store of the clusters in
    `directories` that has the snapshot `name`, or a log archive if `name` is None.

    Raises ConfigError if none has the snapshot. Returns the last store if none has an archive.
    """
    from azimuth.cluster.archive.catalog import list_cluster_ids
    from azimuth.cluster.archive.commands.store import RepositoryStore

    if store is not None:
        return open_repository(store)
    tried = []
    for directory in directories:
        repository = open_store(None, directory)
        if (
            _has_snapshot(repository, name)
            if name is not None
            else list_cluster_ids(RepositoryStore(repository))
        ):
            return repository
        tried.append(repository.location)
    if name is None:
        return repository
    raise ConfigError(
        f"no snapshot {name} in {' or '.join(dict.fromkeys(tried))}; --store names another store"
    )


def _has_snapshot(repository: SnapshotRepository, name: str) -> bool:
    manifest = f"{check_any_name(name)}/{MANIFEST}"
    return any(each.key == manifest for each in repository.list(f"{name}/"))


def warn_if_incomplete(what: str, reason: str) -> None:
    if reason:
        click.echo(f"azimuth: warning: {what} has incomplete data: {reason}", err=True)


def vars_of(value: Any) -> dict[str, Any]:
    from dataclasses import asdict

    return {name: round(each, 3) if isinstance(each, float) else each for name, each in asdict(value).items()}


@contextmanager
def bar() -> Iterator[Report]:
    """Yield a progress callback that shows one bar per step on stderr, or lines if that is no terminal."""
    screen = stderr_console()
    if not screen.is_terminal:
        with progress_lines("starting") as on_text:
            yield lambda what, done, total: on_text(Part(what, done, total))
        return
    columns = (text_column("{task.description}"), BarColumn(), TaskProgressColumn(), TimeRemainingColumn())
    with Progress(*columns, console=screen, transient=True) as progress:
        task, shown = progress.add_task("", total=None), ""

        def report(what: str, done: int, total: int) -> None:
            nonlocal task, shown
            if what != shown:
                progress.remove_task(task)
                task, shown = progress.add_task(what, total=None), what
            progress.update(task, completed=done, total=total or None)

        yield report
