"""The description of an operation that has begun and not ended, as `azimuth status` shows it."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from shlex import quote
from typing import Final

from azimuth.cluster.node.maintenance_claims import POD_PREFIX, read_claims
from azimuth.cluster.node.setting_names import UNFINISHED_PREFIX, WRITE_STOP
from azimuth.cluster.types import ShardId

UPGRADE: Final = "upgrade"  # in state.json, with the nodes that are to be restarted
ROTATION: Final = "keys rotate"  # in state.json, with the key provider that an unfinished rotation replaces
REBALANCE: Final = UNFINISHED_PREFIX + "rebalance"  # a setting, with the shards that get no slots
BY_SIZE: Final = "by-size"  # follows those shards if the rebalance evens out the memory
DRAIN: Final = UNFINISHED_PREFIX + "drain."  # followed by a zone, the name of a setting with an empty value
PROMOTION: Final = UNFINISHED_PREFIX + "promotion"  # a setting, until a promotion is verified or forced


@dataclass(frozen=True, slots=True)
class Unfinished:
    """An operation that is still running or was interrupted. Its fields are those of `status --json`."""

    shard: ShardId | None  # None if it concerns the whole cluster
    description: str  # a clause, such as "0001-004 is taking the place of 0001-003"
    finish: str  # the command that finishes it, such as "azimuth node replace 0001-003"
    undo: str | None = None  # the command that cancels it, if that is possible


def unfinished_cluster_changes(begun: Collection[str], versions: set[str], provider: str) -> list[Unfinished]:
    """Return an unfinished upgrade and key rotation. `begun` names the commands in state.json, `versions` are
    the releases that the nodes run, and `provider` is the key provider in cluster.toml."""
    found = []
    if UPGRADE in begun or len(versions) > 1:
        found.append(Unfinished(None, "the nodes are being upgraded", "azimuth upgrade"))
    if ROTATION in begun:
        finish = f"azimuth keys rotate --to {quote(provider)}"
        found.append(Unfinished(None, "the master key is being replaced", finish))
    return found


def unfinished_in_settings(values: Mapping[str, str], shards: Collection[str]) -> list[Unfinished]:
    """Return the deletion, rebalance and drains in the settings `values` of a cluster with `shards`."""
    found = []
    if WRITE_STOP in values:
        found.append(Unfinished(None, "the cluster is being deleted", "azimuth down --wipe", "azimuth up"))
    emptied = values.get(REBALANCE, "").removesuffix(BY_SIZE).split()
    options = "".join(f" --without {shard}" for shard in emptied if shard in shards)
    if REBALANCE in values and (options or not emptied):
        finish = f"azimuth slots rebalance{options}" + " --by size" * values[REBALANCE].endswith(BY_SIZE)
        found.append(Unfinished(None, "the slots are being rebalanced", finish, "azimuth slots cancel"))
    for az in sorted(name.removeprefix(DRAIN) for name in values if name.startswith(DRAIN)):
        finish, undo = f"azimuth az drain {az}", f"azimuth az undrain {az}"
        found.append(Unfinished(None, f"{az} is being drained", finish, undo))
    return found


def unfinished_claims(values: Mapping[str, str], upgrading: str) -> list[Unfinished]:
    """Return the drained zones and the restarts that the settings `values` claim. `upgrading` is the owner
    whose upgrade is already listed, or ""."""
    found = []
    for claim in read_claims(values):
        undrain = f"azimuth az undrain {claim.az}"
        if claim.node and claim.owner != upgrading:
            what = f"a command in {claim.owner} is restarting {claim.node}"
            finish = "azimuth kubernetes rollout" if claim.owner.startswith(POD_PREFIX) else "azimuth upgrade"
            found.append(Unfinished(None, what, finish, undrain))
        elif not claim.node and DRAIN + claim.az not in values:
            found.append(Unfinished(None, f"{claim.az} is drained", undrain))
    return list(dict.fromkeys(found))
