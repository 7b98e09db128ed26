"""One simulated run: it starts a cluster and clients, injects faults, heals them, and checks the history.

Phases:
1. **boot**: all nodes start, and every shard must get a serving primary.
2. **safety**: clients run, faults are injected, and invariants are checked after every event.
3. **liveness**: no new faults begin. A random quorum of AZs is healed, and the others keep their faults.
   Every shard must accept a write before a deadline (sim/invariants/deadlines.py).
4. **healing**: everything is healed. Replicas must converge and all nodes must name the right primaries. Then
   every key is read once (`Op.final`) and the digests are compared.

A `Violation` comes from the history checkers, from `Safety`, from a missed liveness deadline, or from an
exception in a node, because a failed assertion there is a bug.
"""

import random
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from itertools import compress, product
from typing import Final

from azimuth.cluster.node.data_directory.files import INCOMPLETE_PATH
from azimuth.cluster.node.messages import relay
from azimuth.cluster.scenario.checkers import check_digests, check_history
from azimuth.cluster.scenario.checkers.zone_session import check_zone_session
from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.scenario.result.evaluate import evaluate
from azimuth.cluster.scenario.result.observations import Observations
from azimuth.cluster.scenario.schema import Expect, Scenario
from azimuth.cluster.scenario.workloads.base import Request, Workload
from azimuth.cluster.scenario.workloads.history import DIVERGED, LIVENESS, Op, Result, Violation
from azimuth.cluster.scenario.workloads.kinds import LISTEN, make_workload
from azimuth.cluster.scenario.workloads.users import ACCESS
from azimuth.cluster.sim.archive.run import SimArchive
from azimuth.cluster.sim.changes.run import SimFeed
from azimuth.cluster.sim.client import Driver, Listener, SimClient
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.early_reader import EarlyReader
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.faults.damaged_copies import damage_copies
from azimuth.cluster.sim.faults.engine_versions import finish_upgrades, upgrade_outdated
from azimuth.cluster.sim.faults.first_start import request_first_start, schedule_first_start
from azimuth.cluster.sim.final_operations import FinalOperations
from azimuth.cluster.sim.forwarder_checks import start_forwarder_checks
from azimuth.cluster.sim.forwarder_checks.caches import CacheCheck
from azimuth.cluster.sim.impatient_consumer import ImpatientConsumer
from azimuth.cluster.sim.invariants.deadlines import (
    PROBE_TIMEOUT_US,
    catch_up_deadline_us,
    find_deadline_us,
    install_deadline_us,
    probes_per_second,
    reboot_deadline_us,
    resend_deadline_us,
    serve_deadline_us,
)
from azimuth.cluster.sim.invariants.read_leases import check_no_read_lease
from azimuth.cluster.sim.invariants.router_blame import RouterBlame
from azimuth.cluster.sim.kernel.conditions import ForAll
from azimuth.cluster.sim.kernel.config import SimConfig
from azimuth.cluster.sim.kernel.trace import Sink
from azimuth.cluster.sim.limits import lowered
from azimuth.cluster.sim.machine.process import Machine, Subject
from azimuth.cluster.sim.machine.router import ROUTER, keep_seeds_current
from azimuth.cluster.sim.migration.driver import MigrationDriver
from azimuth.cluster.sim.move_clients import MoveClients
from azimuth.cluster.sim.observe import observe, random_faults
from azimuth.cluster.sim.operators.planned import OperatedCluster
from azimuth.cluster.sim.operators.random_operators import RandomOperators
from azimuth.cluster.sim.outcome import Outcome
from azimuth.cluster.sim.preload import maybe_preload
from azimuth.cluster.sim.psync_client import SimPsyncClient, start_followers
from azimuth.cluster.sim.racing_clients import RacingClients
from azimuth.cluster.sim.reference_client import ReferenceClient, start_reference_clients
from azimuth.cluster.sim.replica_reader import ReplicaReader
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode, AzimuthSubject
from azimuth.cluster.sim.waiting_client import WaitingClient
from azimuth.cluster.types import NodeId, ShardId

LOSS_REPORT_US = relay.TIMEOUT_US + 2_000_000  # with the slow ticks that send and repeat a report
CONVERGE_US = 60_000_000
READ_BACK_US = 30_000_000
DIFFERENCE_POLL_US = 100_000
DIGEST_RETRY_US = 20_000
BOOT_US = 30_000_000
USERS_RETRY_US = 1_000_000
NEEDLESS_DOUBT = "needless_doubt"


class Broken(Exception):
    """Raised to end the run after a fatal violation, because further violations would only be noise."""


def _shards_installing(machines: Sequence[Machine]) -> set[ShardId]:
    """Return the shards in which one of `machines` is receiving or installing a snapshot."""
    return {machine.shard for machine in machines if machine.node is not None and machine.node.installing}


class Simulation(OperatedCluster):
    def __init__(
        self, config: SimConfig, *, subject: Subject | None = None, sink: Sink | None = None
    ) -> None:
        super().__init__(config, subject or AzimuthSubject(), sink)
        self._work_began = self._work_ended = 0
        self._replicas_compared = False
        self._stopped_shards: set[ShardId] = set()  # these need not serve in the liveness phase
        self.drivers: list[Driver] = []
        self.followers: list[SimPsyncClient] = []
        self._reference_clients: list[ReferenceClient] = []
        self._caches: list[CacheCheck] = []
        self.archive = SimArchive(self) if config.archive and self.is_azimuth else None
        self.feed = SimFeed(self, self.archive, self.go) if config.feed and self.is_azimuth else None
        self._shards_settled = ForAll(lambda: self.shards, self._is_settled)
        has_operators = config.commands and self.is_azimuth
        self._random_operators = RandomOperators(self.operators, self.go) if has_operators else None
        self._make_clients()

    def _make_clients(self) -> None:
        number = 0
        for work in self.config.workloads:
            seed = f"{self.config.seed} {work.kind}"
            workload = self.workloads[work.kind] = make_workload(work.kind, self, work.keys, work.sizes, seed)
            for _ in range(work.clients):
                client = SimClient(self, number, random.Random(f"client {self.config.seed} {number}"))
                self.drivers.append(Driver(client, workload, work.ops_per_second / work.clients, work.depth))
                number += 1
        self._reader_number = number

    # -- running it ------------------------------------------------------------------------------------

    def run(self) -> Outcome:
        with lowered(self.config.limits):
            return self._run()

    def _run(self) -> Outcome:
        try:
            self._boot()
            migration = MigrationDriver(self) if self.config.sources and self.is_azimuth else None
            self._begin_work()
            self._safety_phase()
            if migration is None or migration.is_over:  # until then the cluster refuses the probe's writes
                self._liveness_phase()
            self.accepting = False
            self._heal_everything()
            self._finish_operations()
            if migration is not None and not self.go(CONVERGE_US, lambda: migration.is_over):
                self._fail_liveness("the migration did not end although everything is healed")
            self._converge()
            if migration is not None:
                migration.check()
            if self.feed is not None:
                self.feed.finish()
            if self.archive is not None:
                self.archive.finish(self.go)
            if self._random_operators is not None:
                self._check_shared_state_and_loss(self._random_operators)
            if self.feed is not None:
                self.feed.check_lost_logs()
        except Broken:
            pass
        finally:
            self.operators.kill_all()
        self.accepting = False
        return self._outcome()

    def go(self, duration_us: int, stop: Callable[[], bool] | None = None) -> bool:
        """Advance time by `duration_us` or until `stop()` is true, and return whether it stopped early.

        Raises Broken after a fatal violation.
        """
        stopped = self.world.run_until(self.world.now + duration_us, stop)
        if self.world.broken:
            raise Broken
        return stopped

    def _boot(self) -> None:
        self.trace.phase("boot")
        for shard in self.shards:
            if self.members_of(shard)[0].history_store is not None:
                request_first_start(self, shard)
        if self.config.first_start and self.is_azimuth:
            self.go(schedule_first_start(self))
        else:
            for machine in self.machines_in_order:
                self.world.after(self.fault_rng.randrange(100_000), machine.boot)
        if not self.go(BOOT_US, self.all_serve):
            self._fail_liveness("no primary on every shard after starting with nothing broken")
        if self.is_azimuth and not maybe_preload(self, self.go):
            self._fail_liveness("the resting keys could not be written although nothing was broken")
        if self.setup.users:
            self._create_users()
        if self._random_operators is not None:
            self._random_operators.check_other_cluster()
        if self.config.router and self.is_azimuth:
            self._connect_through_router()

    def _connect_through_router(self) -> None:
        process = self.start_router()
        if not self.go(BOOT_US, lambda: process.router.has_contact):
            self._fail_liveness("the router reached no node although nothing was broken")
        self.router = process.machine
        if self.config.staleness_us:
            self.owners.on_given.add(partial(check_no_read_lease, self))
        if self.config.spare_azs and not self.config.load_balancer:
            keep_seeds_current(self, self.router)
        is_routed = (
            at >= work.direct_clients for work in self.config.workloads for at in range(work.clients)
        )
        for driver in compress(self.drivers, is_routed):
            driver.client.router = self.router

    def _create_users(self) -> None:
        """Create the test users through the first shard's primary, and retry until every node knows them."""

        def all_know() -> bool:
            nodes = [machine.node for machine in self.machines_in_order]
            return all(isinstance(node, AzimuthNode) and not node.inner.users.is_open for node in nodes)

        for _ in range(BOOT_US // USERS_RETRY_US):
            primary = self.primary_of(self.shards[0])
            if primary is not None and primary.process is not None and isinstance(primary.node, AzimuthNode):
                primary.process.guarded(partial(primary.node.propose_access, ACCESS))
            if self.go(USERS_RETRY_US, all_know):
                return
        self._fail_liveness("the users did not reach every node although nothing was broken")

    def _begin_work(self) -> None:
        self.accepting = True
        self.availability.watch()
        self._work_began = self.world.now
        for driver in self.drivers:
            driver.start()
        schedule_bursts(self, self.drivers)
        if self.is_azimuth:
            for number in range(self.config.replica_readers):
                ReplicaReader(self, number).start()
            if self.config.replica_readers:
                WaitingClient(self).start()
            if self.config.impatient_consumer and not self.config.sources:
                ImpatientConsumer(self).start()
            if self.config.move_clients:
                MoveClients(self).start()
            if self.config.damaged_copy_percent:
                damage_copies(self)
            if self.config.early_reader:
                EarlyReader(self).start()
            if self.config.racing_clients:
                RacingClients(self, self.router).start()
            if self.feed is not None:
                self.feed.start()
            self.followers = start_followers(self)
            self._caches = start_forwarder_checks(self, self.router)
            if self.router is not None:
                RouterBlame(self, self.router).watch()
            self._reference_clients = start_reference_clients(self, self.router)

    def _safety_phase(self) -> None:
        self.trace.phase("safety")
        for number, fault in enumerate(self.config.faults):
            self.world.at(self._work_began + fault.at_us, lambda number=number: self._begin_fault(number))  # type: ignore[misc]
        if self._random_operators is None:
            self.go(self.config.duration_us)
            self._await_late_steps()
        else:
            self._random_operators.start()
            self.go(self.config.duration_us, self._random_operators.are_idle)
        self.planned.stop_moves()
        self._work_ended = self.world.now
        self.faults_are_permanent = True

    def _await_late_steps(self) -> None:
        """Do nothing. A scenario continues here until its operations have ended."""

    def _begin_fault(self, number: int) -> None:
        if not self.accepting or self.world.now > self._work_began + self.config.duration_us:
            return
        fault = self.config.faults[number]
        undo = swarm.apply(self, fault)

        def end() -> None:
            if not self.faults_are_permanent:
                undo()

        self.world.after(fault.duration_us, end)

    def _liveness_phase(self) -> None:
        """Repair the faults in just enough availability zones for a quorum, and check that every shard
        recovers in time. Random operators change and stop members, so their runs have no such quorum."""
        if self._random_operators is not None:
            return
        healed, marks = self._choose_quorums(), self.trace.marks
        self._stopped_shards = set(self.shards) - {machine.shard for machine in healed}
        Excuse.NO_UNDAMAGED_QUORUM.count(marks, len(self._stopped_shards))
        if not healed:
            return
        self.trace.phase(f"liveness: {' '.join(sorted({machine.az for machine in healed}))} healed")
        finish_upgrades(self, healed)
        self._heal(healed)
        # Consensus cannot detect two faults, so they are healed everywhere: a leader that reaches its
        # followers but not its clients, and a leader whose engine hangs (it gets ten seconds, because a
        # script may run long).
        Excuse.UNHEALED_CLIENT_LINK.count(marks, len(self.client_cut))
        self.client_cut.clear()
        for machine in self.machines_in_order:
            is_hung = machine.process is not None and machine.process.is_engine_hung
            Excuse.UNHEALED_ENGINE.count(marks, is_hung or machine.engine_slow_us > 0)
            machine.kill_at = None  # no more kills: the quorum's leader might die just before the deadline
            machine.engine_slow_us = 0
            if machine.process is not None:
                machine.process.wake_engine()
        for shard in sorted({it.shard for it in healed if it.spec.journal_only}):
            Excuse.WRONG_CLOCK_OF_ENGINE.count(marks, self.faults.correct_wall_clocks(shard))
        self.acks_from = self.world.now
        began = self.world.now
        self.first_ack_after = {}
        if not self.drivers:
            return
        client = SimClient(self, self._reader_number, random.Random(f"probe {self.config.seed}"))
        # A leader in an unhealed AZ may stay slow, so the probe waits for late replies.
        client.timeout_us = max(client.timeout_us, PROBE_TIMEOUT_US)
        client.restless = 0.0  # a restless probe would keep returning to that leader
        probe = Driver(client, self._probe_workload(), probes_per_second(self.config), 64, probe=True)
        probe.start()
        installing = _shards_installing(healed)  # such a node may be between two transfers at the deadline
        backlogs = self._log_backlogs(healed)
        timeout_us = self.config.raft.election_timeout_max_ms * 1000
        self.go(self.network.backlog_us({machine.id for machine in healed}))
        backing_off = self._shards_backing_off(healed)
        reboot_due = self.world.now + reboot_deadline_us(self.config)
        self.go(timeout_us)  # long enough for a deposed leader to notice
        served = self.go(serve_deadline_us(self.config) - timeout_us, self._every_shard_serves)
        if not served and self._maybe_heal_awaited_voters(healed):
            served = self.go(serve_deadline_us(self.config), self._every_shard_serves)
        if not served and self._unserved_shards() <= backing_off:
            Excuse.ENGINE_BACKOFF.count(marks)
            served = self.go(max(0, reboot_due - self.world.now), self._every_shard_serves)
        if not served:
            catch_up_us = min(
                catch_up_deadline_us(self.config, backlogs[shard]) + self._faulty_leader_us(shard, healed)
                for shard in self._unserved_shards()
            )
            served = catch_up_us > 0 and self.go(catch_up_us, self._every_shard_serves)
            Excuse.LOG_BACKLOG.count(marks, served)
        installing |= _shards_installing(healed) | self._shards_installed_since(healed, began)
        if not served and installing and self._unserved_shards() <= installing:
            Excuse.SNAPSHOT_TRANSFER.count(marks)
            served = self.go(install_deadline_us(self.config), self._every_shard_serves)
        if not served:
            self._fail_unserved(sorted(self._unserved_shards()), "had no primary", began)
        if self._stopped_shards:  # the probe's operations may all wait for those
            probe.stop()
            return
        acked = self.go(find_deadline_us(self.config), self._every_shard_acked)
        if not acked and set(self.serving_nodes) - set(self.first_ack_after) <= _shards_installing(healed):
            Excuse.SNAPSHOT_TRANSFER.count(marks)
            acked = self.go(install_deadline_us(self.config), self._every_shard_acked)
        probe.stop()
        if not acked:
            self._fail_unserved(
                sorted(set(self.serving_nodes) - set(self.first_ack_after)), "took no write", began
            )
        if self.router is not None:
            self._check_router_serves(began, healed)

    def _maybe_heal_awaited_voters(self, healed: list[Machine]) -> bool:
        """Heal the voters for which a `healed` member of a shard without a primary waits because its log is
        incomplete, add them to `healed`, and return whether there were any."""
        added = [machine for machine in self._awaited_voters(healed) if machine not in healed]
        if Excuse.INCOMPLETE_LOG.use_if(bool(added), self.trace.marks):
            self._stopped_shards |= {machine.shard for machine in added if machine.gone}
            healed += added
            self._heal(healed)
        return bool(added)

    def _awaited_voters(self, machines: Sequence[Machine]) -> list[Machine]:
        """Return the voters for which the incomplete logs of `machines` wait, in shards without a primary."""
        awaited = set[NodeId]()
        for machine in machines:
            incomplete = machine.node.raft.incomplete_log if isinstance(machine.node, AzimuthNode) else None
            if incomplete is not None and not self._serves(machine.shard):
                awaited.update(incomplete.unanswered())
        return [machine for machine in self.machines_in_order if machine.id in awaited]

    def _start_awaited_voters_on_empty_disks(self) -> None:
        """Start each lost voter on an empty disk if its shard waits for it, as `azimuth status` advises."""
        machines = self.machines_in_order
        if any(it.gone for it in machines) and any(it.data.exists(INCOMPLETE_PATH) for it in machines):
            self.go(serve_deadline_us(self.config), lambda: all(map(self._serves, self.shards)))
            for machine in self._awaited_voters(machines):
                if Excuse.INCOMPLETE_LOG.use_if(machine.gone, self.trace.marks):
                    machine.wipe()
                    machine.gone = False
                    machine.boot()

    def _choose_quorums(self) -> list[Machine]:
        """Return the machines of a random majority of zones without damage. If there is none, each shard gets
        its own such majority, and a shard that lacks one is left out."""
        azs = list(self.config.azs)
        self.fault_rng.shuffle(azs)
        chosen = self._undamaged_quorum(azs, self.machines_in_order)
        for shard in () if chosen else self.shards:
            members = [machine for machine in self.machines_in_order if machine.shard == shard]
            chosen += self._undamaged_quorum(azs, members)
        return chosen

    def _undamaged_quorum(self, azs: Sequence[str], machines: Sequence[Machine]) -> list[Machine]:
        """Return those of `machines` that are in the first of the zones `azs` that hold a quorum of each of
        their shards, and none of their damaged disks. Returns an empty list if too few zones are left."""
        damaged = {
            one.az for one in machines if one.corrupt or one.disk.damaged or one.recovering or one.gone
        }
        shards, quorum = {machine.shard for machine in machines}, []
        for az in azs:
            quorum += [az] * (az not in damaged)
            if all(self._holds_quorum(quorum, shard) for shard in shards):
                return [machine for machine in machines if machine.az in quorum]
        return []

    def _check_router_serves(self, began: int, healed: Sequence[Machine]) -> None:
        """Check that a new client of the router reaches every shard in time, now that each shard serves."""
        client = SimClient(self, self._reader_number + 2, random.Random(f"router probe {self.config.seed}"))
        client.router, client.timeout_us = self.router, PROBE_TIMEOUT_US
        probe = Driver(client, self._probe_workload(), probes_per_second(self.config), 64, probe=True)
        probe.start()
        self.acks_from, self.first_ack_after = self.world.now, {}
        acked = self.go(serve_deadline_us(self.config), self._every_shard_acked)
        waiting = set(self.serving_nodes) - set(self.first_ack_after)
        if resend_us := min((self._faulty_leader_us(shard, healed) for shard in waiting), default=0):
            acked = self.go(resend_us, self._every_shard_acked)
            Excuse.LOG_BACKLOG.count(self.trace.marks, acked)
        probe.stop()
        if not acked:
            missing = sorted(set(self.serving_nodes) - set(self.first_ack_after))
            self._fail_unserved(missing, "could not be reached through the router", began)
        self.trace.marks["router_served_again"] += 1

    def _shards_backing_off(self, healed: Sequence[Machine]) -> set[ShardId]:
        """Return the shards in which the engine of every healed node waits for its restart. An engine that
        was stopped for its older version does not count, because it cannot serve."""
        waiting, others = set[ShardId](), set[ShardId]()
        for machine in healed:
            node = machine.node if isinstance(machine.node, AzimuthNode) else None
            is_too_old = node is not None and node.outdated and machine.engine_version != self.newest_engine
            if not (machine.spec.journal_only or is_too_old):
                (waiting if node is not None and node.replica.is_backing_off else others).add(machine.shard)
        return waiting - others

    def _shards_installed_since(self, healed: Sequence[Machine], since_us: int) -> set[ShardId]:
        """Return the shards in which a healed node has installed a snapshot since the time `since_us`."""
        nodes = {
            node for at_us, node, event, _ in self.trace.noted if event == "began_anew" and at_us >= since_us
        }
        return {machine.shard for machine in healed if machine.id in nodes}

    def _log_backlogs(self, healed: Sequence[Machine]) -> Counter[ShardId]:
        """Return for each shard how many more entries the longest log on a healed disk has than the
        shortest."""
        lengths: defaultdict[ShardId, list[int]] = defaultdict(list)
        if self.safety is not None:
            for machine in healed:
                lengths[machine.shard].append(self.safety.durable_index(machine.id))
        return Counter({shard: max(each) - min(each) for shard, each in lengths.items()})

    def _faulty_leader_us(self, shard: ShardId, healed: Sequence[Machine]) -> int:
        """Return the time for resending lost entries if a leader outside the `healed` zones keeps its quorum
        over lossy links. Returns 0 for any other leader."""
        leader, links, times_us = self.leader_of(shard), self.network.links, [0]
        if leader is None or leader in healed or self.safety is None:
            return 0
        for follower in (machine for machine in healed if machine.shard == shard):
            there, back = links[leader.id, follower.id], links[follower.id, leader.id]
            entries = self.safety.durable_index(leader.id) - self.safety.durable_index(follower.id)
            if not (there.cuts or back.cuts):
                times_us.append(resend_deadline_us(self.config, entries, there.drop_percent))
        return max(times_us)

    def _fail_unserved(self, shards: Sequence[str], what: str, began: int) -> None:
        ms = (self.world.now - began) // 1000
        self._fail_liveness(f"{' '.join(shards)} {what} within {ms} ms although a quorum was healed")

    def _serves(self, shard: ShardId) -> bool:
        """Return whether the shard has a primary that has committed an entry of its own term."""
        return any(
            machine.node is not None and machine.node.established for machine in self.primaries_of(shard)
        )

    def _unserved_shards(self) -> set[ShardId]:
        return {shard for shard in self.shards if not (shard in self._stopped_shards or self._serves(shard))}

    def _every_shard_serves(self) -> bool:
        return all(shard in self._stopped_shards or self._serves(shard) for shard in self.shards)

    def _holds_quorum(self, azs: Sequence[str], shard: ShardId) -> bool:
        """Return whether the availability zones `azs` contain a majority of the members of `shard`.

        That majority must include a node that stores data in an engine, not only the log.
        """
        nodes = self.topology.shard(shard).nodes
        inside = [node for node in nodes if node.az in azs]
        return len(inside) * 2 > len(nodes) and not all(node.journal_only for node in inside)

    def _probe_workload(self) -> Workload:
        kind = "register" if "register" in self.workloads else self.config.workloads[0].kind
        return self.workloads[kind]

    def _every_shard_acked(self) -> bool:
        return len(self.first_ack_after) == len(self.serving_nodes)

    def _heal(self, machines: Sequence[Machine]) -> None:
        """Repair the links among `machines` and their disks, and start or resume their processes."""
        ids = {machine.id for machine in machines}
        self.network.heal(ids)
        self.client_cut -= ids
        for machine in machines:
            machine.free_disk()
            machine.disk.fail_syncs = 0
            machine.disk.misdirect_next = machine.disk.misread_next = False
            machine.kill_at = None
            machine.engine_slow_us = 0
            machine.wanted = True
            if machine.process is not None:
                machine.process.resume()
                machine.process.wake_engine()
            machine.boot()

    def _heal_everything(self) -> None:
        self.trace.phase("healing")
        self.network.faults.drop_percent = 0.0
        upgrade_outdated(self)
        self._heal(self.machines_in_order)
        for driver in self.drivers:
            driver.stop()
        self._start_awaited_voters_on_empty_disks()

    def _finish_operations(self) -> None:
        if self._random_operators is not None and (failure := self._random_operators.finish()):
            self._fail_liveness(failure)
        for shard, job in self.planned.replacements.items():
            if not self._await_catch_up(partial(self._is_replacement_over, shard)):
                self._fail_liveness(f"a replacement in shard {shard} does not end: {job.error or 'it waits'}")
        self.operators.kill_all()
        self.start_stopped_members()

    def _is_replacement_over(self, shard: ShardId) -> bool:
        """Return whether the planned replacement in `shard` has ended, or has a new member with a corrupt
        disk, for which an operator would abandon it."""
        learners = (it for it in self.members_of(shard) if self.topology.find(it.id) is None)
        return not self.planned.replacements[shard].is_running or any(it.corrupt for it in learners)

    def _check_shared_state_and_loss(self, operators: RandomOperators) -> None:
        """Check the users and functions. If the run loses a shard, check them and the slots again after
        that."""
        self._await_no_difference(operators.describe_differences)
        operators.check_wrong_files()
        losses: list[Callable[[], str]] = [operators.revert_disks] if self.config.reverts_a_shard else []
        losses += [partial(operators.lose_shard, shard) for shard in operators.choose_losses()]
        for lose in losses:
            if failure := lose():
                self._fail_liveness(failure)
            self._await_replicas()
            self._await_no_difference(lambda: ", ".join(self.owners.left_behind(self.machines_in_order)))
            self._await_no_difference(operators.describe_differences)

    def _await_no_difference(self, describe: Callable[[], str]) -> None:
        for _ in range(CONVERGE_US // DIFFERENCE_POLL_US):
            if not (difference := describe()):
                return
            self.go(DIFFERENCE_POLL_US)
        self._fail_liveness(difference)

    def _converge(self) -> None:
        if self.config.leaves_no_doubt or self.settlement is not None:  # operations must get their replies
            self.go(self.config.op_timeout_us, lambda: not any(driver.busy for driver in self.drivers))
        self._await_replicas()
        if self.is_azimuth and self.config.final_operations:
            if failure := FinalOperations(self, self.go).run():
                self._fail_liveness(failure)
            self._await_replicas()
        corrupt = {machine.id for machine in self.machines_in_order if machine.corrupt}
        Excuse.CORRUPT_NODE.count(self.trace.marks, len(corrupt))
        redirects = ForAll(lambda: product(self.shards, self.machines_in_order), self._redirects_to_primary)
        if not self.go(CONVERGE_US, redirects):
            wrong = (f"{machine.id} of {shard}" for shard, machine in redirects.counterexamples())
            self._fail_liveness(f"clients are always redirected wrongly by {', '.join(wrong)}")
        if self.is_azimuth and not self.go(
            CONVERGE_US, lambda: not self.owners.left_behind(self.machines_in_order)
        ):
            self._fail_liveness(", ".join(self.owners.left_behind(self.machines_in_order)))
        self._end_subscriptions()
        self._read_everything()
        self._finish_reference_clients()
        self._finish_caches()
        for follower in self.followers:
            if not self.go(CONVERGE_US, follower.has_caught_up):
                self._fail_liveness(f"a follower of {follower.shard} did not catch up")
            follower.finish()
        self.go(self.config.silence_us)
        self._compare_digests()
        if self.safety is not None and (text := self.safety.needless_transfers()):
            self._fail_liveness(text)
        Excuse.TRANSFER_RESTARTED.count(self.trace.marks, self.trace.marks["snapshot_transfer_replaced"])

    def _await_replicas(self) -> None:
        """Wait until all replicas are at their primary's position."""
        if not self._await_catch_up(self._settled):
            self._fail_liveness(f"replicas did not converge: {self._positions()}")

    def _await_catch_up(self, is_done: Callable[[], bool]) -> bool:
        """Wait for a condition that needs a member at its primary's position, and return whether it came in
        time. The deadline starts again while a long pipeline is answered, which moves that position."""
        began_us = self.world.now
        while not self.go(began_us + CONVERGE_US - self.world.now, is_done):
            began_us = max((client.replied_us for client in self._reference_clients), default=0)
            if began_us + CONVERGE_US <= self.world.now:
                return False
        return True

    def _end_subscriptions(self) -> None:
        """Let the remaining listeners unsubscribe, once any lost message must have been reported."""

        def listeners() -> list[Listener]:
            return [one for driver in self.drivers if (one := driver.client.lasting_listener) is not None]

        unsure = (op.command == "PUBLISH" and op.may_be_given_up is not False for op in self.history)
        if listeners() and len(self.shards) > 1 and any(unsure):
            self.go(LOSS_REPORT_US + 4000 * self.config.raft.election_timeout_max_ms, lambda: not listeners())
        for listener in listeners():
            listener.leave(is_final=True)
        if listeners():
            self.go(2 * self.config.op_timeout_us, lambda: not listeners())

    def _redirects_to_primary(self, pair: tuple[ShardId, Machine]) -> bool:
        """Return whether the machine redirects the shard's clients to the shard's primary. Returns True if
        the machine is down or no longer a member, or does not run Azimuth."""
        shard, machine = pair
        if not isinstance(node := machine.node, AzimuthNode):
            return True
        primary = self.primary_id_of(shard)
        is_right = primary is not None and node.inner.primary_of(shard) == primary
        return is_right or machine not in self.machines_in_order

    def _settled(self) -> bool:
        return self._shards_settled()

    def _is_settled(self, shard: ShardId) -> bool:
        """Return whether the shard has a primary, and all its usable members are at the same position."""
        if shard in self.removed:
            return True
        positions = set()
        for node in self.topology.shard(shard).nodes:
            machine = self.machines[node.id]
            if machine.corrupt:
                continue
            inner = machine.node
            if inner is None or not inner.settled:
                return False
            positions.add(inner.position)
        return len(positions) == 1 and self.primary_of(shard) is not None

    def _positions(self) -> str:
        states = []
        for machine in self.machines_in_order:
            node = machine.node
            state = f"{node.position} {'settled' if node.settled else 'not settled'}" if node else "down"
            states.append(f"{machine.id} {'corrupt' if machine.corrupt else state}")
        return ", ".join(states)

    def _read_everything(self) -> None:
        reader = SimClient(self, self._reader_number + 1, random.Random(f"reader {self.config.seed}"))
        wanted: list[tuple[Driver, Request]] = []
        for kind in sorted(self.workloads):
            workload = self.workloads[kind]
            driver = Driver(reader, workload, 1.0, 1)
            wanted += [(driver, request) for request in workload.final_reads()]
        for driver, request in wanted:
            # An election takes seconds if a sync takes half a second
            until_us = self.world.now + READ_BACK_US
            while self.world.now < until_us:
                op = driver.issue(request, final=True)
                self.go(10_000_000, lambda op=op: op.ended_us < 1 << 62 or reader.outstanding == 0)  # type: ignore[misc]
                if op.result is Result.OK:
                    break
                self.go(200_000)
            else:
                self._fail_liveness(f"{op.key} cannot be read although everything is healed")

    def _finish_reference_clients(self) -> None:
        clients = self._reference_clients
        for client in clients:
            client.finish()

        def have_read_all() -> bool:
            return all(client.has_read_all for client in clients)

        # With few commands in flight, each key may cost a round trip from the client to the primary.
        keys = 0 if self.config.reference_load is None else self.config.reference_load.keys
        round_trip_us = 2 * (self.config.client_delay_us + 2 * self.config.delay_max_us)
        if clients and not self.go(READ_BACK_US + keys * round_trip_us, have_read_all):
            self._fail_liveness("a reference client cannot read its keys although everything is healed")

    def _finish_caches(self) -> None:
        if self._caches:
            self.go(CONVERGE_US, lambda: not any(cache.awaits_invalidations for cache in self._caches))
        for cache in self._caches:
            cache.finish()

    def _compare_digests(self) -> None:
        """Check that the replicas of each shard hold the same data at the same offset.

        The offsets can differ for a while, because keys may still expire and each deletion must be committed
        first. The comparison is therefore retried. The retries have a deadline instead of a count, because
        commit time depends on the disks.
        """
        deadline_us = self.world.now + CONVERGE_US
        while self.world.now < deadline_us:
            if not self.go(deadline_us - self.world.now, self._settled):
                break
            found: dict[str, dict[str, tuple[int, str]]] = {shard.id: {} for shard in self.topology.shards}
            wanted = 0
            for machine in self.machines_in_order:
                engine = machine.node.engine if machine.node is not None else None
                if engine is None:
                    continue
                wanted += 1

                engine.ask_digest(partial(_note_digest, found[machine.shard], machine.id))
            self.go(5_000_000, lambda found=found, wanted=wanted: sum(map(len, found.values())) == wanted)  # type: ignore[misc]
            if all(len({offset for offset, _ in shard.values()}) <= 1 for shard in found.values()):
                for shard_id in sorted(found):
                    for violation in check_digests(shard_id, found[shard_id]):
                        self.violate(violation)
                self._replicas_compared = True
                return
            self.go(DIGEST_RETRY_US)
        self.violate(Violation(DIVERGED, "", "the engines never reached the same offset"))

    def _fail_liveness(self, text: str) -> None:
        self.violate(Violation(LIVENESS, "", text))
        if self.is_azimuth:
            raise Broken

    # -- the end ---------------------------------------------------------------------------------------

    def _observe(self) -> Observations:
        """Return the run's observations, without violations.

        A random run may draw workloads or faults that leave no write to check, so it requires no evidence.
        """
        seed = self.config.seed
        scenario = Scenario(
            f"seed {seed}", f"What seed {seed} draws", "", self.config.duration_us // 1000,
            expect=Expect(acked_min=0, check_loss=False, check_faults=False),
        )  # fmt: skip
        run = observe(self, scenario, self._work_began, self._work_ended or self.world.now)
        run.steps = random_faults(self, run)
        return run

    def _check_history(self, run: Observations) -> list[Violation]:
        def is_routed(op: Op) -> bool:
            return self.answered_by.get(op.number) == ROUTER

        if bound_us := self.config.staleness_us:
            return check_zone_session(self.history, is_routed, bound_us, run.clock_skew_us, self.trace.marks)
        return check_history(self.history, run.clock_skew_us, self.trace.marks)

    def _outcome(self) -> Outcome:
        run = self._observe()
        found = self._check_history(run)
        if self.safety is not None:
            for op, values in zip(self.history, self.values_of, strict=True):
                if op.result is Result.FAIL:
                    found += self.safety.check_not_executed(op, values)
        if self.config.leaves_no_doubt:
            found += [
                Violation(
                    NEEDLESS_DOUBT, op.key, f"{op.command} is in doubt, and nothing had failed", (op.number,)
                )
                for op in self.history
                if op.result is Result.DOUBT and op.command != LISTEN  # LISTEN may outlast the run
            ]
        self.violations += found
        run.violations, run.replicas_compared = list(self.violations), self._replicas_compared
        result = evaluate(run)
        return Outcome(
            path="native" if self.has_run_data_loop else "python",
            seed=self.config.seed,
            subject=self.subject.name,
            result=result,
            observations=run,
            violations=list(result.violations),
            unseed=self.world.unseed(),
            trace_hash=self.world.trace_hash(),
            virtual_us=self.world.now - 1_000_000,
            outages_ms=self.availability.outages_ms(),
            unavailable_ms=self.availability.unavailable_ms(
                self._work_began, self._work_ended or self.world.now
            ),
            faults=[(when - self._work_began, text) for when, text in self.trace.faults],
            marks=dict(sorted(self.trace.marks.items())),
            messages=self.network.sent,
            events=self.world.events,
            work_began_us=self._work_began,
            history=self.history,
            topology=self.topology,
            proof=[
                self.history[number] for number in sorted({n for item in result.violations for n in item.ops})
            ],
        )


def _note_digest(found: dict[str, tuple[int, str]], node: NodeId, offset: int, digest: str) -> None:
    found[node] = (offset, digest)


# -- bursts of operations ------------------------------------------------------------------------------------

ATTEMPTS: Final = 40  # in one burst; a client skips those that would exceed its depth
BEFORE_FAULT_SHARE: Final = 0.6  # of the bursts; the fault then finds many commands in flight


def schedule_bursts(sim: SimCluster, drivers: Sequence[Driver]) -> None:
    """Schedule the run's bursts from now on. In each, a few clients send for the time of a few commits."""
    config, rng = sim.config, random.Random(f"burst times {sim.config.seed}")
    commit_us = config.sync_max_us // 2 + config.delay_max_us + config.client_delay_us
    for _ in range(config.bursts if drivers else 0):
        length_us = commit_us * rng.choice((1, 3, 10))
        start_us = rng.randrange(config.duration_us)
        if config.faults and rng.random() < BEFORE_FAULT_SHARE:
            start_us = max(0, rng.choice(config.faults).at_us - rng.randrange(length_us))
        first = rng.randrange(len(drivers))
        clients = [*drivers, *drivers][first : first + 6]  # neighbours share a workload, and so its keys
        for _ in range(ATTEMPTS):
            sim.world.after(start_us + rng.randrange(length_us), rng.choice(clients).maybe_issue)
