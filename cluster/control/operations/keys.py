"""`azimuth keys`: check the nodes' keys, rotate the master key, and encrypt an unencrypted cluster.

A rotation is complete when the key of every node and of every snapshot has been checked to need only the new
master key. Until then the old master key must be kept. That covers every store that the cluster remembers,
and snapshots that are still being written.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from shlex import quote
from typing import Final, NamedTuple

from azimuth import __version__
from azimuth.cluster.archive.catalog import list_cluster_ids
from azimuth.cluster.archive.commands.keys import check_needs_no_key, read_key, rewrap_key, unwrap_archive_key
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.archive.layout import ARCHIVE_PREFIX
from azimuth.cluster.archive.objects import ArchiveKeyMissing
from azimuth.cluster.archive.writer_records import list_conflicts
from azimuth.cluster.backups.commands.catalog import SnapshotSet, keys_of, list_sets, load_set
from azimuth.cluster.backups.commands.claims import revoke_abandoned
from azimuth.cluster.backups.commands.data_files import WrappedKey, master_key_of
from azimuth.cluster.backups.commands.known_stores import locally_noted_stores, open_for_writing
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.backups.commands.rewrap import (
    SnapshotKey,
    Unwrap,
    check_wrapped_key,
    rewrap_set,
    unwrap_set_key,
)
from azimuth.cluster.backups.commands.store import SnapshotRepository
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.stopped_settings import config_with
from azimuth.cluster.control.local.up import asked_provider, check_provider
from azimuth.cluster.control.operations.plan_hosts import pack_all
from azimuth.cluster.errors import AzimuthError, ConfigError, LaunchError
from azimuth.cluster.node.setting_names import DAILY_LINEAGE
from azimuth.cluster.operations.admin import ask
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.settings import effective_values
from azimuth.cluster.operations.topology_refresh import check_no_node_was_added
from azimuth.cluster.operations.unfinished import ROTATION
from azimuth.cluster.operations.upgrade import Upgraded, restart_each
from azimuth.cluster.runtime.pb.admin_pb2 import KeysReply
from azimuth.cluster.runtime.settings.stores import (
    ON_HOST,
    identity_at,
    is_inside,
    normalized,
    on_this_host,
    remembered_stores,
)
from azimuth.cluster.shard.settings import Values
from azimuth.cluster.system.config import NEW_KEY_FILE, ClusterConfig, SnapshotSettings
from azimuth.cluster.system.directory import expanded
from azimuth.cluster.system.security.master_keys import KeyUnavailable, provider_of, why_outdated
from azimuth.cluster.system.security.node_keys import read_wrapped
from azimuth.cluster.system.store_identity import has_identity
from azimuth.cluster.types import NodeId

NOT_ENCRYPTED: Final = "not encrypted"


@dataclass(frozen=True, slots=True)
class NodeKey:
    node: NodeId
    provider: str  # empty if the node's files are not encrypted
    trouble: str  # empty if the node could restart now with only the current master key


@dataclass(frozen=True, slots=True)
class KeyReport:
    """A report on which master encryption key each node and snapshot of a cluster needs."""

    nodes: list[NodeKey]
    snapshots: list[SnapshotKey]

    @property
    def is_complete(self) -> bool:
        """Return whether all of the cluster's nodes and snapshots can be decrypted with the current master
        key alone."""
        ours = [each for each in self.snapshots if not each.other_cluster]
        return not any(each.trouble for each in self.nodes) and not any(each.trouble for each in ours)


def check_keys(launcher: Launcher, stores: Sequence[str] = ()) -> KeyReport:
    """Check that all nodes and snapshots can be decrypted with the current master key. This covers the
    snapshots in the stores that the cluster has used and in `stores`."""
    return KeyReport(ask_keys(launcher), _check_snapshots(launcher, stores))


def ask_keys(launcher: Launcher, provider: str = "") -> list[NodeKey]:
    """Return the encryption key state of every node.

    If `provider` is given, the nodes first re-encrypt their own keys with the master key that it names.
    """
    with launcher.admin() as admin:
        answers = admin.keys(launcher.node_ids(), provider)
    current = _current_master_key(launcher.config.encryption) if launcher.config.encryption else ""
    return [_check_node(launcher, node, answers.get(node), current) for node in launcher.node_ids()]


def find_unencrypted(launcher: Launcher) -> list[NodeId]:
    """Return the nodes that do not report that their files are encrypted."""
    with launcher.admin() as admin:
        answers = admin.keys(launcher.node_ids())
    return [node for node in launcher.node_ids() if node not in answers or not answers[node].provider]


def _check_node(launcher: Launcher, node: NodeId, answer: KeysReply | None, current: str) -> NodeKey:
    """Check whether `node` could decrypt its files with the current master key alone.

    Returns the node's key provider and any problems. `current` is the name of the current master key, or ""
    if unknown. `answer` is the node's own report, or None if the node is down. The node's key file is also
    read if it is on this machine, because the report may be missing.
    """
    wanted = launcher.config.encryption
    provider, problems = "", ["does not answer"]
    if answer is not None:
        provider, problems = answer.provider, [answer.trouble]
        if answer.configured not in ("", wanted):
            problems.append(f"cluster.toml on its host still names {answer.configured}: copy the new one")
        # The node cannot know that its host has an old copy of the key file.
        if current and provider == wanted and answer.master_key not in ("", current):
            problems.append(f"still needs the older master key {answer.master_key}")
    try:
        wrapped, provider = _local_key(launcher, node) or ("", provider)
        if provider not in ("", wanted):
            problems.append(f"still needs {provider}")
        elif wanted and answer is not None and not answer.provider:
            problems.append(NOT_ENCRYPTED)
        elif wrapped:
            problems.append(why_outdated(wanted, wrapped))
    except (ConfigError, OSError) as error:
        problems.append(str(error))
    return NodeKey(node, provider, "; ".join(dict.fromkeys(filter(None, problems))))


def _local_key(launcher: Launcher, node: NodeId) -> tuple[str, str] | None:
    """Read a node's local key file, and return the node's encrypted key and the source of its master key.

    Returns None if the file is missing. Also returns None if a supervisor such as systemd runs the node,
    because such a node keeps its data elsewhere.
    """
    return None if launcher.is_supervised(node) else read_wrapped(launcher.node_directory(node))


def rotate(
    launcher: Launcher,
    to: str | None,
    on_progress: Progress,
    stores: Sequence[str] = (),
    *,
    all_snapshots: bool = False,
    revoke: bool = False,
) -> KeyReport:
    """Rotate the master encryption key while the nodes keep running.

    `to` names the new master key; by default one is generated. The data keys of all nodes and snapshots are
    re-encrypted with it. `stores` lists further snapshot stores to cover, and `all_snapshots` includes the
    snapshots of other clusters. The returned report shows which nodes still need the old master key because
    they were unreachable. Raises ConfigError if the cluster is not encrypted, and AzimuthError if another
    command adds a node meanwhile.

    In a store that another copy of the cluster has used, old master keys still open the backups, unless
    `revoke` is set.
    """
    with launcher.locked(on_progress):
        config = launcher.config
        if not config.encryption:
            raise ConfigError(
                "this cluster is not encrypted; `azimuth keys enable` encrypts it. If cluster.toml is "
                "outdated, run `azimuth node sync`"
            )
        provider = config.encryption if to is None else asked_provider(to, config)
        retired = [config.encryption, *launcher.state().begun.get(ROTATION, ())]
        with launcher.admin() as admin:  # cluster.toml may be outdated
            used = [reply.provider for reply in admin.keys(launcher.node_ids()).values()]
        check_provider(provider, [*retired, *used])
        rotation = _Rotation(retired, _current_master_key(config.encryption), all_snapshots, revoke)
        # `--to` with the present provider completes a rotation, and must not begin the next one.
        if provider == config.encryption and to in (None, NEW_KEY_FILE):
            provider_of(provider).renew()
        if provider != config.encryption:
            launcher.note_begun(ROTATION, dict.fromkeys(retired, 0))
            launcher.change(replace(config, encryption=provider))
        on_progress("wrapping the keys of nodes")
        nodes = ask_keys(launcher, provider)
        # Snapshots last: one that begins after their check gets the new key from the nodes.
        on_progress("wrapping the keys of snapshots")
        snapshots = _check_snapshots(launcher, stores, rotation)
        # A copy may have been made of a snapshot that had not got the new key yet.
        known = {(each.store, each.name) for each in snapshots}
        while more := _check_snapshots(launcher, stores, rotation, known):
            snapshots += more
            known |= {(each.store, each.name) for each in more}
        check_no_node_was_added(launcher, [it.node for it in nodes])
        is_finished = KeyReport([], snapshots).is_complete and all(it.provider == provider for it in nodes)
        if is_finished and ROTATION in launcher.state().begun:
            launcher.note_begun(ROTATION, {})
        return KeyReport(nodes, snapshots)


@dataclass(frozen=True, slots=True)
class _Rotation:
    old_providers: Sequence[str]  # also those of earlier attempts that are unfinished
    old_master_key: str  # "" if it is not known
    all_snapshots: bool
    revokes: bool

    def retires(self, key: WrappedKey) -> bool:
        """Return whether `key` is wrapped by the old master key or the old key provider of this rotation."""
        return key.provider in self.old_providers or master_key_of(key) == self.old_master_key != ""


def _current_master_key(provider: str) -> str:
    with suppress(KeyUnavailable):  # a lost provider is one reason for a rotation
        return provider_of(provider).current_master_key()
    return ""


def _check_snapshots(
    launcher: Launcher,
    stores: Sequence[str],
    rotation: _Rotation | None = None,
    skipped: Collection[tuple[str, str]] = (),
) -> list[SnapshotKey]:
    """Return the key state of all encrypted snapshots and log archives in the cluster's stores and in
    `stores`, except for the `skipped` pairs of store and name. With `rotation`, first re-encrypt their keys
    with the new master key."""
    config, checked = launcher.config, list[SnapshotKey]()
    if not config.encryption:
        return []
    values, cluster_id = effective_values(launcher), config.topology.cluster_id
    if values is None:
        raise AzimuthError("the cluster's stores are unknown, because no node answers: keep all master keys")
    values = {**locally_noted_stores(launcher), **values}
    for place, must_exist in _places(launcher, values, stores).items():
        try:
            if place.startswith(ON_HOST):
                raise ConfigError(
                    "it is on another host. Copy its snapshots to a store that all hosts share, or delete "
                    f"them, and run `azimuth snapshot schedule --store SHARED --forget-store {quote(place)}`"
                )
            store = open_repository(place)
            if identity := identity_at(store.location, values):
                store.expect(identity)
            elif must_exist and not (store.folders("") or store.list("")):
                raise ConfigError("it is empty or does not exist; mount it, or take a first snapshot there")
            claimed = _revoke_or_report_claims(store, cluster_id) if rotation is not None else []
            sets, unreadable = _list_encrypted(store)
            archives = _archive_keys(RepositoryStore(store))
            lost = _lost_archive_key(RepositoryStore(store), cluster_id)
            owners = [*(_snapshot_owner(store, found) for found in sets), *archives]
            if rotation is not None and not identity and any(it.cluster_id == cluster_id for it in owners):
                open_for_writing(launcher, place, lambda warning: None)  # for the next rotation
            here = rotation
            if rotation is not None and not _has_other_copy(store, sets, cluster_id, values):
                here = replace(rotation, revokes=True)
        except AzimuthError as error:
            checked.append(SnapshotKey(place, "", "", f"cannot be checked: {error}"))
            continue
        due = [owner for owner in owners if (store.location, owner.name) not in skipped]
        checked += [*claimed, *lost, *(_check_owner(store.location, it, config, here) for it in due)]
        checked += [
            SnapshotKey(
                store.location, name, "", f"cannot be checked: {why}; repair it, or move it out of the store"
            )
            for name, why in sorted(unreadable.items())
        ]
    return [each for each in checked if (each.store, each.name) not in skipped]


def _has_other_copy(
    store: SnapshotRepository, sets: Sequence[SnapshotSet], cluster_id: str, values: Values
) -> bool:
    """Return whether another copy of the cluster, whose settings are `values`, has competed for the archive
    in `store`, or has made one of the daily snapshots among `sets`."""
    made = {it.lineage[-1] for it in sets if it.lineage and it.cluster_id == cluster_id}
    foreign = made.difference(values.get(DAILY_LINEAGE, "").split())
    return bool(foreign or list_conflicts(RepositoryStore(store), cluster_id))


def _places(launcher: Launcher, values: Values, named: Sequence[str]) -> dict[str, bool]:
    """Return the locations of the cluster's stores and of the `named` ones, each with whether it is an error
    to find nothing there. `values` are the cluster's settings."""
    directory = launcher.directory
    default, configured, current = (
        normalized(each.store_in(directory))
        for each in (
            SnapshotSettings(),
            launcher.config.snapshots,
            config_with(launcher.config, values).snapshots,
        )
    )
    places = dict.fromkeys([current, configured, default], False)
    places[current] = "://" not in current and not is_inside(current, directory)
    for place, identity in remembered_stores(values).items():
        if place.startswith(on_this_host()):
            places.setdefault("/" + place.removeprefix(on_this_host()), False)
            continue
        with suppress(OSError):
            if (
                "://" not in place
                and not Path(place).parent.exists()
                and has_identity(Path(default), identity)
            ):
                continue  # the cluster's directory was renamed
        places[place] = True
    return places | {place and normalized(expanded(place)): True for place in named}


def _revoke_or_report_claims(store: SnapshotRepository, cluster_id: str) -> list[SnapshotKey]:
    """Return the state of the cluster's snapshots that are being written. Revokes abandoned claims, so that a
    paused command cannot complete a snapshot with the old key."""
    return [
        SnapshotKey(store.location, name, "", claim.describe())
        for name in list_sets(store).unfinished
        for claim in revoke_abandoned(store, keys_of(store, name)).values()
        if claim.cluster_id == cluster_id
    ]


def _list_encrypted(store: SnapshotRepository) -> tuple[list[SnapshotSet], dict[str, str]]:
    """Return the encrypted snapshots of `store`, and by name the error of each folder or manifest that cannot
    be read. Snapshots with damaged data files are included, because a copy can repair them."""
    listing = list_sets(store)
    sets, unreadable = list(listing.sets), dict(listing.unreadable)
    for name in listing.damaged:
        try:
            sets.append(load_set(store, name))
        except AzimuthError as error:
            unreadable[name] = str(error)
    return [found for found in sets if found.key is not None], unreadable


class _KeyOwner(NamedTuple):
    """A snapshot or a log archive in a store, with its wrapped key.

    `rewrap(provider, trusted, revoke)` stores the key wrapped by the current master key of `provider`, and
    returns it. `trusted` lists the key commands that may be run to unwrap it.
    """

    name: str
    cluster_id: str
    key: WrappedKey
    unwrap: Unwrap
    rewrap: Callable[[str, Collection[str], bool], WrappedKey | None]


def _snapshot_owner(store: SnapshotRepository, found: SnapshotSet) -> _KeyOwner:
    assert found.key is not None
    return _KeyOwner(
        found.name,
        found.cluster_id,
        found.key,
        partial(unwrap_set_key, store, found),
        lambda provider, trusted, revoke: rewrap_set(store, found, provider, trusted, revoke=revoke).key,
    )


def _archive_owner(store: RepositoryStore, cluster_id: str, key: WrappedKey) -> _KeyOwner:
    return _KeyOwner(
        ARCHIVE_PREFIX + cluster_id,
        cluster_id,
        key,
        unwrap_archive_key,
        lambda provider, trusted, revoke: rewrap_key(
            store, cluster_id, key, provider, trusted, revoke=revoke
        ),
    )


def _archive_keys(store: RepositoryStore) -> list[_KeyOwner]:
    return [
        _archive_owner(store, cluster_id, key)
        for cluster_id in list_cluster_ids(store)
        if (key := read_key(store, cluster_id)) is not None
    ]


def _lost_archive_key(store: RepositoryStore, cluster_id: str) -> list[SnapshotKey]:
    """Return the state of the cluster's archive if the store has lost its key, and otherwise []."""
    try:
        if read_key(store, cluster_id) is None:
            check_needs_no_key(store, cluster_id)
    except ArchiveKeyMissing as error:
        return [SnapshotKey(store.location, ARCHIVE_PREFIX + cluster_id, "", str(error))]
    return []


def _check_owner(
    store: str, owner: _KeyOwner, config: ClusterConfig, rotation: _Rotation | None
) -> SnapshotKey:
    key, other_cluster, trouble = owner.key, owner.cluster_id != config.topology.cluster_id, ""
    if rotation is not None and (rotation.all_snapshots or not other_cluster):
        other_cluster = False
        try:
            trusted = [*rotation.old_providers, config.encryption]
            key = owner.rewrap(config.encryption, trusted, rotation.revokes) or key
        except (AzimuthError, OSError) as error:
            trouble = str(error)
    problems = [check_wrapped_key(key, config.encryption, owner.unwrap), trouble]
    trouble = "; ".join(dict.fromkeys(filter(None, problems)))
    if trouble and other_cluster and rotation is not None and rotation.retires(key):
        other_cluster, trouble = False, f"{trouble}; another cluster made it, so give --all-snapshots"
    return SnapshotKey(store, owner.name, key.provider, trouble, other_cluster, bool(key.earlier))


def enable_on_hosts(launcher: Launcher, asked: str, on_progress: Progress) -> list[Path]:
    """Enable encryption at rest in cluster.toml, for nodes that a supervisor such as systemd runs.

    `asked` names the master key. Returns one configuration directory per host. The operator must copy each
    directory to its host and restart the nodes. Raises ConfigError.
    """
    if asked == NEW_KEY_FILE and not launcher.config.encryption:
        raise ConfigError(
            "a supervisor runs the nodes: name a key that all their hosts have, such as "
            "--key kms:KEY or --key file:/etc/azimuth/master.keys"
        )
    with launcher.locked(on_progress):
        config = launcher.config
        provider = asked_provider(asked, config)
        check_other(config, provider)
        check_provider(provider, [config.encryption])
        launcher.change(replace(config, encryption=provider))
        return pack_all(launcher.config_path)


def check_other(config: ClusterConfig, provider: str) -> None:
    """Raise ConfigError if the cluster is already encrypted, and its master key comes from another source
    than `provider`."""
    if config.encryption not in ("", provider):
        raise ConfigError(
            f"this cluster is encrypted with {config.encryption}; `azimuth keys rotate --to` changes that"
        )


def enable(launcher: Launcher, asked: str, on_progress: Progress) -> Upgraded:
    """Encrypt a running cluster by a rolling restart, in which each node rewrites its files.

    A repeated call resumes after an interruption. Raises AzimuthError; every shard keeps serving.
    """
    done = Upgraded(__version__, "")
    with launcher.locked(on_progress):
        launcher.check_unsupervised()
        config = launcher.config
        provider = asked_provider(asked, config)
        check_other(config, provider)
        check_provider(provider, [config.encryption])
        with launcher.admin() as admin:
            answers = ask(launcher.topology, admin, launcher.node_ids())
            if silent := [node for node in launcher.node_ids() if node not in answers]:
                raise LaunchError(
                    f"{', '.join(silent)} must answer first: `azimuth up` starts what is missing"
                )
            if not config.encryption:
                launcher.change(replace(config, encryption=provider))
            restart_each(launcher, admin, find_unencrypted(launcher), done, on_progress)
        check_no_node_was_added(launcher, answers)
        if left := find_unencrypted(launcher):
            raise LaunchError(f"{', '.join(left)} did not confirm the encryption: repeat this command")
    return done
