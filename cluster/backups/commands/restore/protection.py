"""Gives the target of a restore the profile of the backup (backups/profile.py).

1. A new cluster has encryption and TLS from its first start. An existing one that lacks them is refused.
2. Logins are required before any data arrive. The restore cannot know a password of the backup's users, so it
   logs in as a temporary user. In a new cluster that is the only user until everything else is restored.
3. An existing cluster also gets the network rules before any data, with a temporary rule for the restore's
   address. A new cluster listens only on loopback.
4. Other settings follow the data, so that no memory limit evicts keys before they are verified.
5. An existing cluster keeps the users and settings that it has, and gains the others.
"""

import hashlib
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from azimuth.cluster.access.acl import ALL_PERMISSIONS, Access, User
from azimuth.cluster.access.operations import change_access, read_access
from azimuth.cluster.backups.commands.known_stores import note_locally
from azimuth.cluster.backups.commands.restore.key_writer import RestoreFailed, Target
from azimuth.cluster.backups.commands.restore.shard_link import Login
from azimuth.cluster.backups.profile import PARAMETERS, ClusterProfile
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import uninterrupted
from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.control.settings import change_settings
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.front.commands.parameters import MAXMEMORY
from azimuth.cluster.node.setting_names import NETWORK_ALLOW, PARAMETER_PREFIX
from azimuth.cluster.operations.settings import NodeSettings
from azimuth.cluster.runtime.settings.stores import is_inside, remembered_stores, store_setting
from azimuth.cluster.shard.settings import SettingsRecord
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.system.security.allowlist import Admitted, checked_network, sorted_networks


def options_with(options: UpOptions, profile: ClusterProfile, shards: int) -> UpOptions:
    """Fill in the omitted `options` of a new cluster from a backup with `profile` and so many `shards`."""
    plain = profile.plain and options.shards in (None, 1) if options.plain is None else options.plain
    sentinel = {"sentinel_master_name": profile.sentinel_master_name or None} if plain else {}
    return replace(
        options,
        shards=(1 if plain else shards) if options.shards is None else options.shards,
        plain=plain or options.plain,
        tls=profile.tls or None if options.tls is None else options.tls,
        encrypt=options.encrypt or profile.key_provider or None,
        other_flags={**options.other_flags, **sentinel},
    )


def check_protects(config: ClusterConfig, profile: ClusterProfile) -> None:
    """Raise ConfigError if an existing cluster with `config` cannot protect data as `profile` requires."""
    for part, is_lacking in (
        ("encryption", profile.key_provider and not config.encryption),
        ("tls", profile.tls and not config.tls),
        ("users", not profile.access.is_open and config.durability == "async"),
    ):
        if is_lacking:
            raise ConfigError(
                f"the backup's cluster had {part.replace('tls', 'TLS')}, and the cluster in --dir has none: "
                f"restore into a new directory, or give --without {part}"
            )


def new_login() -> Login:
    """Return the name and the password for a temporary user."""
    return Login(f"azimuth-restore-{secrets.token_hex(4)}", secrets.token_hex(32))


def admitting(access: Access, login: Login) -> Access:
    """Return `access` with a user who may log in with `login`, and has all permissions."""
    user = User(login.user, ALL_PERMISSIONS, (hashlib.sha256(login.password.encode()).hexdigest(),))
    acls = {name: (*it, user.name) if name == access.in_force else it for name, it in access.acls.items()}
    return replace(access, users={**access.users, user.name: user}, acls=acls)


def _excluding(access: Access, login: Login) -> Access:
    users = {name: user for name, user in access.users.items() if name != login.user}
    acls = {name: tuple(it for it in members if it in users) for name, members in access.acls.items()}
    return replace(access, users=users, acls=acls)


def merged_users(current: Access, backup: Access) -> Access:
    """Return the users of a cluster that has `current` ones, after it has gained those of a `backup`."""
    if not current.is_open:  # users whom the backup's ACL keeps out must not get in through another ACL
        return replace(current, users={**backup.admitted(), **current.users})
    if not backup.users:
        return current
    return replace(backup, users={**current.users, **backup.users}, acls={**current.acls, **backup.acls})


def replace_users(launcher: Launcher, edit: Callable[[Access], Access]) -> None:
    """Replace all users and ACLs with `edit(current)` in one step. Raises AzimuthError unless every shard
    has the result."""
    current = read_access(launcher)
    if (wanted := replace(edit(current), version=current.version)) == current:
        return
    behind = change_access(launcher, "access replace", {"record": wanted.encode().hex()}).behind
    for shard in launcher.topology.shards:
        if all(node.id in behind for node in shard.nodes):
            raise RestoreFailed(f"shard {shard.id} has not received the users: see `azimuth status`")


@contextmanager
def gaining_users(launcher: Launcher, backup: Access, login: Login | None) -> Iterator[Login | None]:
    """Add the users of a `backup` to an existing cluster, and yield the login for the restore in the `with`
    block. If the block fails and leaves no keys, the cluster gets back its previous users."""
    if not backup.users:
        yield login
        return
    before = read_access(launcher)
    if backup.is_open or not before.is_open:
        yield login
        replace_users(launcher, lambda current: merged_users(current, backup))
        return
    if not launcher.config.needs_users:  # otherwise no client can log in yet
        with Target(launcher, login) as target:
            target.check_empty()  # a cluster that is in use must not lock its clients out
    login = new_login()
    replace_users(launcher, lambda current: admitting(merged_users(current, backup), login))
    try:
        yield login
    except BaseException:
        with uninterrupted(), suppress(AzimuthError):
            with suppress(AzimuthError), Target(launcher, login) as target:
                target.check_empty()
                replace_users(launcher, lambda current: before)
            replace_users(launcher, lambda current: _excluding(current, login))
        raise
    replace_users(launcher, lambda current: _excluding(current, login))


@contextmanager
def gaining_network_rules(
    launcher: Launcher, target: Target, profile: ClusterProfile, *, is_source: bool
) -> Iterator[None]:
    """Give an existing cluster without network rules those of `profile`, and also allow the restore's own
    addresses until the `with` block succeeds. `is_source` is whether the backup is of this cluster, whose
    rules must not come back if it has removed them."""
    rules = profile.settings.get(NETWORK_ALLOW)
    if rules is None or launcher.config.durability == "async":
        yield
        return
    admitted = Admitted(rules.split())
    own = [checked_network(it) for it in target.own_addresses() if it not in admitted]
    widened, record = " ".join(sorted_networks([*rules.split(), *own])), _newest_settings(launcher)
    has_own_rules = NETWORK_ALLOW in (record.changes if is_source else record.values)
    if has_own_rules and record.values.get(NETWORK_ALLOW) != widened:  # a failed restore leaves `widened`
        yield
        return
    change_settings(launcher, lambda values: {NETWORK_ALLOW: widened})
    try:
        yield
    except BaseException as why:
        why.add_note("The backup's network rules stay, and allow this host too: see `azimuth network list`.")
        raise
    if own:
        change_settings(
            launcher, lambda values: {NETWORK_ALLOW: rules} if values.get(NETWORK_ALLOW) == widened else {}
        )


def _newest_settings(launcher: Launcher) -> SettingsRecord:
    with launcher.admin() as admin:
        nodes = NodeSettings(launcher, admin)
        nodes.survey()
    return nodes.newest()


def _stores_with_same_key(launcher: Launcher, profile: ClusterProfile) -> dict[str, str]:
    """Return the identity of each store whose backups need the master key of the restored cluster, so that
    a rotation must reach it. A store in that cluster's directory is left out, because it starts anew."""
    if not profile.key_provider or profile.key_provider != launcher.config.encryption:
        return {}
    stores = remembered_stores(profile.settings).items()
    return {place: it for place, it in stores if "://" in place or not is_inside(place, launcher.directory)}


def note_stores(launcher: Launcher, profile: ClusterProfile, source: str) -> None:
    """List the store `source` of a restore and those of `profile` for rotations of a shared master key."""
    with_source = replace(profile, settings={store_setting(source): "", **profile.settings})
    for place, identity in _stores_with_same_key(launcher, with_source).items():
        note_locally(launcher, place, identity)


def gain_settings(launcher: Launcher, target: Target, profile: ClusterProfile, source_shards: int) -> None:
    """Commit the settings of `profile` that the cluster has never changed. Raises AzimuthError."""
    wanted = profile.settings_with(*PARAMETERS, NETWORK_ALLOW)
    wanted |= {store_setting(place): it for place, it in _stores_with_same_key(launcher, profile).items()}
    if not wanted or launcher.config.durability == "async":
        return
    changed = _newest_settings(launcher).changes
    wanted = {name: value for name, value in wanted.items() if name not in changed}
    limit = wanted.get(PARAMETER_PREFIX + MAXMEMORY, "")
    try:
        is_limited = limit.isdecimal() and len(launcher.topology.shards) < source_shards
        if is_limited and 0 < int(limit) < target.largest_shard_bytes():
            raise ConfigError(f"with fewer shards, the data exceed the backup's maxmemory of {limit} bytes")
        change_settings(launcher, lambda values: wanted)
    except ConfigError as error:
        raise RestoreFailed(f"{error}; `--without parameters` restores the data with the defaults") from None
