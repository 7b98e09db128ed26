"""Takes and releases the claims that keep drains and restarts from stopping a shard between them.

1. A command commits a claim before it stops a node, by compare-and-set. The claim is granted only if each of
   its shards has a majority and an engine without all claimed nodes.
2. The command then checks that the unclaimed nodes really serve (`stands_without`), and stops its own.
3. It releases the claim once its nodes have stopped or restarted, because step 2 of other commands then sees
   their state. A drain that fails, or whose nodes are supervised, leaves its claim without an owner, because
   the operator may stop those nodes at any time. `azimuth az undrain` ends such a claim from any directory.

A claim never expires, since its command may only be paused. The claim of a killed command ends with a later
command in the same directory, whose lock shows that the earlier one has ended, or with `az undrain --force`.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.errors import AzimuthError, LaunchError
from azimuth.cluster.node.maintenance_claims import Claim, encode_claims, read_claims
from azimuth.cluster.node.setting_names import MAINTENANCE
from azimuth.cluster.operations.admin import Admin
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.settings import NodeSettings, commit_settings
from azimuth.cluster.shard.settings import Changes, Values
from azimuth.cluster.types import NodeId

OTHER_RESTART_S: Final = 30.0  # timeout for another command's restart of one node
POLL_S: Final = 0.2


class ClaimConflict(LaunchError):
    """An error raised when a shard needs a node that another claim has taken out of service."""

    def __init__(self, shard: str, wanted: Claim, other: Claim) -> None:
        needs = f"shard {shard} cannot also do without {wanted.node or wanted.az}"
        super().__init__(
            f"{needs}, because {_describe_holder(other)}"
            if other.node
            else f"{other.az} is drained, and {needs}: run `azimuth az undrain {other.az}` first"
        )
        self.other = other


def _describe_holder(claim: Claim) -> str:
    activity = f"restarting {claim.node}" if claim.node else f"draining {claim.az}"
    return (
        f"a command in {claim.owner} is {activity}: wait for it. If it was killed, repeat it there, or run "
        f"`azimuth az undrain {claim.az} --force`"
    )


def check_no_conflict(topology: Topology, wanted: Claim, others: Sequence[Claim]) -> None:
    """Raise ClaimConflict if the claims `others` leave a shard unable to serve without the `wanted` nodes."""
    for shard in topology.shards:
        voters = [node for node in shard.nodes if not node.joining]
        rest = [node for node in voters if not wanted.covers(node)]
        left = [node for node in rest if not any(claim.covers(node) for claim in others)]
        can_serve = 2 * len(left) > len(voters) and not all(node.journal_only for node in left)
        for other in others if len(rest) < len(voters) else ():
            is_same_restart = bool(other.node) and other.node == wanted.node
            if is_same_restart or (not can_serve and any(map(other.covers, rest))):
                raise ClaimConflict(shard.id, wanted, other)


def take_claim(platform: Platform, admin: Admin, wanted: Claim) -> list[NodeId]:
    """Commit the claim `wanted`, and return all claimed nodes. Raises ClaimConflict or AzimuthError."""

    def add(claims: list[Claim]) -> list[Claim]:
        others = [it for it in claims if not (wanted.node and it.node and it.owner == wanted.owner)]
        check_no_conflict(platform.topology, wanted, others)
        return [*others, wanted]

    claims = _change_claims(platform, admin, add)
    return [node.id for node in platform.topology.nodes if any(claim.covers(node) for claim in claims)]


def release_claims(platform: Platform, admin: Admin, is_released: Callable[[Claim], bool]) -> None:
    """Remove the claims for which `is_released` is true. Raises AzimuthError if that cannot be committed."""
    _change_claims(platform, admin, lambda claims: [it for it in claims if not is_released(it)])


@contextmanager
def drain_claim(platform: Platform, admin: Admin, az: str) -> Iterator[list[NodeId]]:
    """Claim the zone `az`, and yield all claimed nodes. Unless the command is interrupted or releases the
    claim, it remains without an owner. Raises ClaimConflict or AzimuthError."""
    own, ended = Claim(az, "", platform.owner), Claim(az, "", "")
    disown = partial(_change_claims, platform, admin, lambda old: [ended if it == own else it for it in old])
    claimed = take_claim(platform, admin, own)
    try:
        yield claimed
    except AzimuthError:
        with suppress(AzimuthError):
            disown()
        raise
    with suppress(AzimuthError):  # the zone is drained either way
        disown()


def release_zone(platform: Platform, admin: Admin, az: str, *, force: bool) -> None:
    """Remove the claims in `az` whose commands have ended, or with `force` all of them. The caller holds the
    directory's lock. Raises LaunchError if a claim remains, and AzimuthError if nothing can be committed."""

    def stays(claim: Claim) -> bool:
        return claim.az != az or not (force or claim.owner in ("", platform.owner))

    for claim in _change_claims(platform, admin, lambda claims: [*filter(stays, claims)]):
        if claim.az == az:
            raise LaunchError(_describe_holder(claim))


def release_restart_claim(platform: Platform, admin: Admin) -> None:
    """Remove the claim for a restart from this directory, if there is one."""
    release_claims(platform, admin, lambda claim: bool(claim.node) and claim.owner == platform.owner)


@contextmanager
def restart_claim(
    platform: Platform, admin: Admin, node: NodeId, on_progress: Progress
) -> Iterator[list[NodeId]]:
    """Hold the claim to restart `node`, and yield all claimed nodes. Waits while another command's restarts
    conflict with it and make progress. Raises ClaimConflict or AzimuthError."""
    wanted, awaited = Claim(platform.node(node).az, node, platform.owner), set[Claim]()
    waiter = platform.clock.waiter(OTHER_RESTART_S, poll_s=POLL_S)
    while True:
        try:
            claimed = take_claim(platform, admin, wanted)
            break
        except ClaimConflict as conflict:
            if conflict.other not in awaited:
                awaited.add(conflict.other)
                waiter.deadline.extend()
            if waiter.deadline.has_passed or not conflict.other.node:
                raise
            on_progress(f"waiting for {conflict.other.owner} to restart {conflict.other.node}")
            waiter.sleep()
    try:
        yield claimed
    except AzimuthError:  # after an interruption the claim stays, because the node may be about to stop
        with suppress(AzimuthError):
            release_restart_claim(platform, admin)
        raise
    release_restart_claim(platform, admin)


def _change_claims(
    platform: Platform, admin: Admin, change: Callable[[list[Claim]], list[Claim]]
) -> list[Claim]:
    """Commit the result of `change`, and return it. It is committed even if it equals the claims that were
    read, because a deposed leader may have reported those."""

    def edit(values: Values) -> Changes:
        return {MAINTENANCE: encode_claims(change(read_claims(values)))}

    nodes = NodeSettings(platform, admin)
    nodes.ask([node.id for node in platform.topology.shards[0].nodes if node.id not in platform.paused()])
    return read_claims(commit_settings(platform, nodes, edit)[1].values)
