"""A node that miscounts quorums, leases or positions is reported before any data is lost."""

from dataclasses import replace

import pytest

from azimuth.cluster.raft import Quorum, RaftNode
from azimuth.cluster.raft.election_clock import ElectionClock
from azimuth.cluster.raft.leader.lease import LeaderLease
from azimuth.cluster.raft.membership import encode_membership
from azimuth.cluster.raft.messages import Entry, EntryKind, Membership
from azimuth.cluster.shard.gate import ReplyGate
from azimuth.cluster.sim.invariants.quorums import Memberships, is_quorum
from azimuth.cluster.sim.kernel.config import PlannedFault, SimConfig, WorkloadConfig
from azimuth.cluster.sim.kernel.data_files import Subdirectory
from azimuth.cluster.sim.kernel.disk import SimFile
from azimuth.cluster.sim.simulation import Simulation

CONFIG = SimConfig(1, shards=1, duration_us=600_000, workloads=(WorkloadConfig("register", 2, 100.0, 1),))


def first_violation(config: SimConfig = CONFIG) -> str:
    return Simulation(config).run().violations[0].text


def test_commit_without_a_quorum_of_disks_is_reported(monkeypatch):
    monkeypatch.setattr(Quorum, "value", lambda self, values: max(values.values()))
    assert "not durable on a quorum" in first_violation(replace(CONFIG, delay_min_us=1_000))


def test_commit_after_too_few_acknowledgements_is_reported_although_a_quorum_has_the_entry(monkeypatch):
    monkeypatch.setattr(Quorum, "value", lambda self, values: max(values["0001-002"], values["0001-003"]))
    sim = Simulation(replace(CONFIG, delay_min_us=1_000))
    sim.machines["0001-001"].disk.slow_us = 10_000
    assert "without the acknowledgements of a quorum" in sim.run().violations[0].text


def test_lease_that_is_a_millisecond_too_long_is_reported(monkeypatch):
    until_us = LeaderLease.until_us.fget
    monkeypatch.setattr(LeaderLease, "until_us", property(lambda self: until_us(self) + 1_000))
    assert "longer than the responses of a quorum allow" in first_violation()


def test_acknowledgement_before_the_sync_is_reported(monkeypatch):
    monkeypatch.setattr(RaftNode, "_reply_to_append", lambda self, *reply: self.messages.append(reply))
    assert "which is not on its disk" in first_violation()


def test_reply_without_a_confirmation_is_reported(monkeypatch):
    monkeypatch.setattr(ReplyGate, "_ask_round", lambda self: 1)
    assert "quorum's confirmation" in first_violation(replace(CONFIG, read_mode="quorum"))


def test_vote_during_a_lease_is_reported(monkeypatch):
    monkeypatch.setattr(ElectionClock, "is_leader_sticky", lambda self: False)
    cut = PlannedFault(100_000, "cut_pair", 0.0, 500_000, 0.5)  # once all logs are equal
    assert "after a leader's message" in first_violation(replace(CONFIG, faults=(cut,), workloads=()))


@pytest.mark.parametrize(
    ("kind", "call", "replacement", "words"),
    [
        (SimFile, "write_durable", SimFile.write, "as durable, and it is not synced"),
        (Subdirectory, "sync_dir", lambda self: None, "whose name is not synced"),
    ],
)
def test_missing_sync_is_reported_without_a_power_cut(monkeypatch, kind, call, replacement, words):
    monkeypatch.setattr(kind, call, replacement)
    assert words in first_violation(replace(CONFIG, names_in_any_order=True))


def test_joint_membership_needs_both_majorities_and_no_learner_counts():
    joint = Membership(frozenset("cde"), outgoing=frozenset("abc"), learners=frozenset("fg"))
    assert is_quorum(joint, "bcd".__contains__)
    assert not is_quorum(joint, "abcfg".__contains__)
    assert not is_quorum(joint, "cdefg".__contains__)


def test_voters_change_only_through_a_joint_membership():
    def entry(voters: str, outgoing: str = "") -> Entry:
        membership = Membership(frozenset(voters), frozenset(outgoing))
        return Entry(2, 1, EntryKind.MEMBERSHIP, encode_membership(membership))

    memberships = Memberships("abc")
    with pytest.raises(AssertionError, match="without their consent"):
        memberships.on_committed(entry("ade"), 1)
    memberships.on_committed(entry("ade", "abc"), 3)
    assert (memberships.voters_in(2), memberships.voters_in(3)) == (set("abc"), set("ade"))
    assert memberships.in_log([1, 1]).outgoing == set("abc")
    assert not memberships.in_log([1, 2]).outgoing
