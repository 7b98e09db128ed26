"""The environment of an operation: a clock, the operator's files, the nodes' processes and their admin ports.

`Launcher` in cluster/control/ is the platform of real machines, and the simulator has another. A subclass
implements the abstract methods, which decide nothing, and may override the hooks for what only real machines
have. The rules for using them are here, so that they are simulated.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from azimuth.cluster.az.topology import NodeSpec, ShardSpec, Topology
from azimuth.cluster.engine.protocol import REJECTED
from azimuth.cluster.errors import ConfigError, LaunchError
from azimuth.cluster.operations.admin import Admin
from azimuth.cluster.operations.bootstrap import (
    Answers,
    FirstStart,
    has_log_entries,
    why_majority_lost,
    why_not_formed,
)
from azimuth.cluster.operations.cluster_status import (
    describe_states,
    extend_while_loading,
    primaries_by_shard,
)
from azimuth.cluster.operations.first_start import advance_first_start
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.options import Options
from azimuth.cluster.operations.placement import HostProbe
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.waiting import CommandClock
from azimuth.cluster.shard import modules
from azimuth.cluster.shard.modules import Versions
from azimuth.cluster.shard.settings import Values
from azimuth.cluster.types import NodeId, ShardId

ENGINE_DEATHS_MAX = 3  # this many consecutive crashes, half a second apart, are not transient
SERVE_S = 60.0
Notes = dict[str, dict[str, int]]  # for each unfinished command, a value for each of its nodes or shards


class ShardLost(LaunchError):
    """An error raised when a shard has lost a majority or all of its disks. The shard's nodes keep running,
    and wait for the operator."""


def unit_name(node: NodeId) -> str:
    return f"azimuth-{node}.service"


class Topologies(NamedTuple):
    """The topology in cluster.toml, and the one that commands use, which the nodes may have reported."""

    saved: Topology
    used: Topology


class Platform(ABC):
    """One command's access to a cluster, through one copy of the operator's directory."""

    def __init__(self, directory: object, clock: CommandClock, hosts: HostProbe | None = None) -> None:
        """Create a platform. `directory` names the operator's files in messages."""
        self.directory = directory
        self.clock = clock
        self.hosts = hosts or HostProbe()
        self._topologies: Topologies | None = None  # None until cluster.toml is read
        self._replacement: Topologies | None = None  # inside `using_topology`
        self._lock_depth = 0

    # -- abstract: the operator's files ---------------------------------------------------------------------

    @property
    @abstractmethod
    def config(self) -> Options:
        """The options in cluster.toml."""

    @abstractmethod
    def load_topology(self) -> Topology:
        """Read the topology from cluster.toml."""

    @abstractmethod
    def store_topology(self, topology: Topology) -> None:
        """Write `topology` to cluster.toml atomically."""

    @abstractmethod
    def load_notes(self) -> Notes:
        """Read the progress of unfinished commands from state.json."""

    @abstractmethod
    def store_notes(self, notes: Notes) -> None:
        """Write the progress of unfinished commands to state.json atomically."""

    @abstractmethod
    def first_start(self, shard: ShardId) -> FirstStart:
        """Read the record of the first start of `shard`."""

    @abstractmethod
    def request_first_start(self, shard: ShardId) -> None:
        """Record that `shard` is new, and may be formed."""

    @abstractmethod
    def use_up_first_start(self, shard: ShardId) -> None:
        """Record durably that `shard` must not be formed again. Raises LaunchError if a request remains."""

    @abstractmethod
    def is_supervised(self, node: NodeId) -> bool:
        """Return whether the files record that a supervisor such as systemd runs `node`."""

    @abstractmethod
    def mark_supervised(self, node: NodeId) -> None:
        """Record that a supervisor runs `node`."""

    @abstractmethod
    def lock(self, on_wait: Progress | None) -> AbstractContextManager[None]:
        """Hold the directory's lock, which is not re-entrant. Raises LaunchError if it stays taken."""

    # -- abstract: the nodes --------------------------------------------------------------------------------

    @abstractmethod
    def admin(self, *, allow_expired_certificate: bool = False) -> Admin:
        """Return a new client for the nodes of `topology`, which the caller must close."""

    @abstractmethod
    def running(self) -> Collection[NodeId]:
        """Return the live nodes that were started from this directory, including paused ones."""

    @abstractmethod
    def paused(self) -> set[NodeId]:
        """Return the running nodes that are paused."""

    @abstractmethod
    def start(self, nodes: Sequence[NodeId], *, are_logged: bool = False) -> list[NodeId]:
        """Start and return the `nodes_to_start` among `nodes`, without waiting until they serve."""

    @abstractmethod
    def stop(self, nodes: Sequence[NodeId]) -> list[NodeId]:
        """Stop the running nodes among `nodes` gracefully, and return them once they have exited."""

    @abstractmethod
    def kill(self, nodes: Sequence[NodeId]) -> list[NodeId]:
        """Kill the running nodes among `nodes`, and return them once they have exited."""

    @abstractmethod
    def delete_node(self, node: NodeId) -> None:
        """Delete the data of `node` in this directory, and its mark as supervised."""

    @abstractmethod
    def nodes_with_files(self) -> list[NodeId]:
        """Return the nodes that have data in this directory, sorted by id."""

    @abstractmethod
    def last_words(self, node: NodeId) -> str:
        """Return the last line that an exited node has logged."""

    # -- hooks for real machines ----------------------------------------------------------------------------

    @property
    def owner(self) -> str:
        """The name of this copy of the directory, which no copy on another machine has."""
        return str(self.directory)

    @property
    def can_record_first_start(self) -> bool:
        """Whether `use_up_first_start` leaves a record. It cannot in a read-only directory."""
        return True

    def issue_certificates(self, topology: Topology) -> None:
        """Issue the TLS certificates that the nodes of `topology` lack."""
        return

    def restore_isolation(self) -> None:
        """Apply the partition of `azimuth az isolate`, if any, to nodes that have just started."""
        return

    def unrecorded_nodes(self) -> list[NodeId]:
        """Search for nodes that a command has started here, even if it was killed before recording them."""
        return []

    def why_start_is_delayed(self, node: NodeId) -> str:
        """Describe the outside service for which `node` waits at its start, or return ""."""
        return ""

    def installed_modules(self) -> Versions:
        """Return the modules that a node would have if it were started from this directory."""
        return {}

    def stored_settings(self) -> Values:
        """Return the cluster-wide settings according to the files in this directory."""
        return {}

    def disabled_backups(self, settings: Values | None) -> list[str]:
        """Name the scheduled backups that are off with `settings`, by default with those in cluster.toml."""
        return []

    # -- the saved and the reported topology ----------------------------------------------------------------

    @property
    def topology(self) -> Topology:
        """The topology on which commands act."""
        return self._read_topologies().used

    @property
    def saved_topology(self) -> Topology:
        """The topology from which nodes would start. Unlike `topology`, it ignores `using_topology`."""
        return self._read_topologies().saved

    def _read_topologies(self) -> Topologies:
        if (found := self._topologies) is None:
            saved, found = self.load_topology(), self._get_replacement()
            if found is None or found.saved != saved:
                found = Topologies(saved, saved)
            self._topologies = found
        return found

    def reload(self) -> None:
        """Read cluster.toml again at its next use, because another command may have changed it."""
        self._topologies = None

    @contextmanager
    def using_topology(self, topology: Topology) -> Iterator[None]:
        """Use `topology` in place of the outdated one in cluster.toml, until the block ends or the file gets
        another topology. A command that saves the configuration meanwhile also saves `topology`."""
        self.update_topology(topology)
        self.reload()
        try:
            yield
        finally:
            self._set_replacement(None)
            self.reload()

    @property
    def uses_reported_topology(self) -> bool:
        """Whether a `using_topology` block is active."""
        return self._get_replacement() is not None

    def update_topology(self, topology: Topology) -> None:
        """Use `topology` for the rest of the active `using_topology` block."""
        self._topologies = replacement = Topologies(self.saved_topology, topology)
        self._set_replacement(replacement)

    def _get_replacement(self) -> Topologies | None:
        return self._replacement

    def _set_replacement(self, replacement: Topologies | None) -> None:
        self._replacement = replacement

    def node_ids(self) -> list[NodeId]:
        return sorted(node.id for node in self.topology.nodes)

    def nodes_of_az(self, az: str) -> list[NodeId]:
        """Return the ids of the nodes in `az`. Raises ConfigError, listing the AZs, if `az` is unknown."""
        if az not in self.topology.azs:
            raise ConfigError(
                f"no availability zone {az!r}; this cluster has {', '.join(sorted(self.topology.azs))}"
            )
        return sorted(node.id for node in self.topology.nodes if node.az == az)

    def node(self, node_id: str) -> NodeSpec:
        """Return the node with this id. Raises ConfigError, listing the nodes, if the id is unknown."""
        for spec in self.topology.nodes:
            if spec.id == node_id:
                return spec
        raise ConfigError(f"no node {node_id!r}; this cluster has {', '.join(self.node_ids())}")

    # -- changing the files ---------------------------------------------------------------------------------

    @contextmanager
    def locked(self, on_wait: Progress | None = None) -> Iterator[None]:
        """Hold the directory's lock, so that only one command at a time changes the cluster.

        The lock is re-entrant, and the directory must exist. The configuration is reloaded, because the
        previous holder may have changed it.
        """
        if self._lock_depth:
            yield
            return
        with self.lock(on_wait):
            self._lock_depth += 1
            self.reload()
            try:
                yield
            finally:
                self._lock_depth -= 1

    def note_begun(self, command: str, found: dict[str, int]) -> None:
        """Save the progress of `command` in state.json, so that the command can resume after an interruption.

        This replaces any saved progress of the same command group: "replica add 0001" replaces "replica
        remove 0002". `found` maps each affected node or shard to the value needed to resume, such as the
        original replica count. Pass an empty `found` to clear the progress when the command has finished.
        """
        with self.locked():
            kind = command.split()[0]
            notes = {other: it for other, it in self.load_notes().items() if other.split()[0] != kind}
            self.store_notes(notes | {command: found} if found else notes)

    def add(self, node: NodeSpec) -> None:
        """Add a new node to cluster.toml, with the certificate that it needs to start."""
        nodes = [*self.topology.shard(node.shard).nodes, node]
        self._save_with_certificates(self.topology.with_nodes(node.shard, nodes))

    def add_shard(self, shard: ShardSpec) -> None:
        """Add a new shard to cluster.toml, with the certificates that its nodes need to start."""
        self.request_first_start(shard.id)
        self._save_with_certificates(replace(self.topology, shards=(*self.topology.shards, shard)))

    def _save_with_certificates(self, topology: Topology) -> None:
        """Issue certificates for the nodes of `topology`, then save the topology in cluster.toml. The order
        matters, because a command that resumes after an interruption assumes that every node in cluster.toml
        is ready to start."""
        self.issue_certificates(topology)
        self.change_shards(topology.shards)

    def change_nodes(self, shard: ShardId, nodes: Sequence[NodeSpec]) -> None:
        """Set the nodes of `shard` in cluster.toml. Running nodes are not notified."""
        self.change_shards(self.topology.with_nodes(shard, nodes).shards)

    def change_shards(self, shards: Sequence[ShardSpec]) -> None:
        """Set the shards in cluster.toml, without notifying running nodes. The caller must hold the lock."""
        assert self._lock_depth > 0
        topology = replace(self.topology, shards=tuple(shards))
        self.store_topology(topology)
        self._topologies = Topologies(topology, topology)

    # -- supervised nodes -----------------------------------------------------------------------------------

    def supervised(self, nodes: Iterable[NodeId] | None = None) -> list[NodeId]:
        """Return those of `nodes` (default all) that a supervisor such as systemd runs, on any machine.

        `azimuth` commands must not start or stop these nodes. A node counts as supervised if the cluster's
        files say so. It also counts if it answers requests although no command started it.
        """
        running = self.running()
        others = [node for node in (self.node_ids() if nodes is None else nodes) if node not in running]
        recorded = {node for node in others if self.is_supervised(node)}
        return sorted(
            recorded.union(self.answering_elsewhere(node for node in others if node not in recorded))
        )

    def answering_elsewhere(self, nodes: Iterable[NodeId] | None = None) -> list[NodeId]:
        """Return those of `nodes` (default all) that are running but were not started by a command.

        For example, systemd may have started them. They are detected by a status request.
        """
        running, ours = self.running(), self.topology.cluster_id
        others = [node for node in (self.node_ids() if nodes is None else nodes) if node not in running]
        if not others:
            return []
        with self.admin(allow_expired_certificate=True) as admin:
            answers = admin.statuses(others, any_release=True)  # `down` must be able to stop old nodes
        answering = {node for node, it in answers.items() if (it.cluster_id, it.node) == (ours, node)}
        if unmarked := {node for node in answering if not self.is_supervised(node)}:
            # A killed command may have started one of them without recording it.
            answering -= unmarked.intersection(self.unrecorded_nodes())
        return sorted(answering)

    def check_unsupervised(self, nodes: Iterable[NodeId] | None = None) -> None:
        """Raise ConfigError if a supervisor runs one of `nodes` (default all)."""
        self._refuse(self.supervised(nodes))

    def startable(self) -> list[NodeId]:
        """Return the nodes that commands may start, which are those that no supervisor such as systemd
        runs. Raises ConfigError if there are none."""
        ours = [node for node in self.node_ids() if not self.is_supervised(node)]
        self._refuse([] if ours else self.node_ids())
        return ours

    def _refuse(self, supervised: Sequence[NodeId]) -> None:
        if supervised:
            first = self.node(supervised[0])
            raise ConfigError(
                f"a supervisor runs {', '.join(supervised)}: start and stop nodes there, for example with "
                f"`systemctl start {unit_name(first.id)}` or `azimuth node run` on {first.host}"
            )

    def only_listed(self) -> set[NodeId]:
        """Return the joining nodes that have never run here. If their command was interrupted, no log may
        have them, so only its repetition starts them."""
        return {node.id for node in self.topology.nodes if node.joining} - {*self.nodes_with_files()}

    def nodes_to_start(
        self, nodes: Sequence[NodeId], running: Collection[NodeId], are_logged: bool
    ) -> list[NodeId]:
        """Return the known `nodes` that are not `running`, and not `only_listed` unless the caller knows that
        they `are_logged`. Raises ConfigError if one is supervised."""
        # One of `nodes` may have been replaced during the wait for the lock.
        known = {*self.node_ids()} - (set() if are_logged else self.only_listed())
        missing = [node for node in nodes if node in known and node not in running]
        self._refuse([node for node in missing if self.is_supervised(node)])
        return missing

    # -- waiting --------------------------------------------------------------------------------------------

    def form_new_shards(self, admin: Admin, answers: Answers, *, also_unrecorded: bool = False) -> None:
        """Take the next step in forming each shard whose first start is requested or was interrupted.
        `answers` are the nodes' status replies. `also_unrecorded` is the request of `azimuth init`."""
        requested = {FirstStart.REQUESTED, *([FirstStart.UNRECORDED] if also_unrecorded else [])}
        for shard in self.topology.shards:
            advance_first_start(
                admin,
                self.topology,
                shard,
                answers,
                is_requested=self.first_start(shard.id) in requested,
                use_up=partial(self.use_up_first_start, shard.id),
            )

    def wait_serving(
        self,
        nodes: Sequence[NodeId] | None = None,
        timeout_s: float = SERVE_S,
        on_progress: Progress | None = None,
        *,
        spare_the_rest: bool = False,
    ) -> dict[NodeId, str]:
        """Wait until `nodes` answer and every shard with a running majority has a serving primary. New shards
        are formed meanwhile.

        `nodes` defaults to all nodes that commands may start. Raises LaunchError if the timeout expires, one
        of `nodes` exits, or a shard's engines keep crashing. The timeout restarts while engines load data.

        With `spare_the_rest`, an exited node is not an error as long as every shard keeps a majority. Returns
        a dict that maps each such node to its last line of output.
        """
        wanted = (
            sorted({*self.node_ids()} - {*self.supervised(), *self.only_listed()}) if nodes is None else nodes
        )
        waiter = self.clock.waiter(timeout_s)
        lost_before: set[ShardId] = set()
        with self.admin() as admin:
            for _ in waiter.polls():
                ended = self._ended(wanted)
                electable = self.electable_shards()
                if ended and not (spare_the_rest and len(electable) == len(self.topology.shards)):
                    raise LaunchError(next(f"node {node} ended: {words}" for node, words in ended.items()))
                answers = admin.statuses(self.node_ids())
                self.form_new_shards(admin, answers)
                silent = [node for node in wanted if node not in answers and node not in ended]
                primaries = primaries_by_shard(answers.values())
                waiting = [shard for shard in electable if shard not in primaries]
                if not silent and not waiting:
                    return ended
                self._check_engines([answer for answer in answers.values() if answer.shard in waiting])
                problems = [
                    why_not_formed(self.topology.shard(it), answers, self.first_start(it)) for it in waiting
                ]
                if losses := [
                    problem.text for problem in problems if problem is not None and problem.is_loss
                ]:
                    raise ShardLost(losses[0])
                extend_while_loading(waiter.deadline, (it for it in answers.values() if it.shard in waiting))
                lost_now = set()
                for spec in map(self.topology.shard, waiting):
                    if lost := why_majority_lost(spec, answers):
                        # The nodes answer at different moments, so one round of answers is no proof.
                        if waiter.deadline.has_passed or spec.id in lost_before:
                            raise ShardLost(lost.text)
                        if has_log_entries(spec, answers):
                            lost_now.add(spec.id)
                lost_before = lost_now
                if on_progress is not None:
                    shards = len(self.topology.shards)
                    answering = f"{len(wanted) - len(silent) - len(ended)} of {len(wanted)} nodes answer"
                    on_progress(f"{answering}, {shards - len(waiting)} of {shards} shards serve")
        missing = [f"node {node}" for node in silent] or [f"a primary of shard {shard}" for shard in waiting]
        causes = dict.fromkeys(filter(None, map(self.why_start_is_delayed, silent)))
        members = [node.id for shard in waiting for node in self.topology.shard(shard).nodes]
        seen = "; ".join(causes) if silent else describe_states(members, answers)
        raise LaunchError(waiter.timeout_message(", ".join(missing), seen))

    def electable_shards(self, answering: Iterable[NodeId] = ()) -> list[ShardId]:
        """Return the shards in which a majority of voters is running and not paused. Nodes in `answering`
        count as running, even if a supervisor started them."""
        up = (set(self.running()) - self.paused()).union(answering)
        shards = self.topology.shards
        voters = {shard.id: [node.id for node in shard.nodes if not node.joining] for shard in shards}
        return sorted(
            shard for shard, ids in voters.items() if 2 * sum(node in up for node in ids) > len(ids)
        )

    def _ended(self, nodes: Sequence[NodeId]) -> dict[NodeId, str]:
        """Return the last output line of each of `nodes` that is not running."""
        running = self.running()
        return {node: self.last_words(node) for node in nodes if node not in running}

    def _check_engines(self, answers: Sequence[NodeStatus]) -> None:
        able = {it.shard for it in answers if not modules.missing(it.needed_modules, it.installed_modules)}
        answering = {it.node for it in answers}
        rejecting = {it.node for it in answers if it.engine_trouble.startswith(REJECTED)}
        for answer in sorted(answers, key=lambda answer: answer.node):
            members = {node.id for node in self.topology.shard(answer.shard).nodes}
            engines = {it.id for it in self.topology.shard(answer.shard).nodes if not it.journal_only}
            is_stuck = engines <= rejecting or (answer.shard not in able and members <= answering)
            if is_stuck and answer.engine_trouble:
                raise LaunchError(f"the engine of node {answer.node} {answer.engine_trouble}")
            if answer.engine_deaths >= ENGINE_DEATHS_MAX:
                deaths, problem = answer.engine_deaths, answer.engine_trouble
                raise LaunchError(
                    f"the engine of node {answer.node} died {deaths} times at its start: {problem}"
                )


def await_serving(
    platform: Platform, nodes: Sequence[NodeId] | None = None, on_progress: Progress | None = None
) -> None:
    """Wait until the newly started `nodes` (default all) serve.

    Also reapplies any partition set up by `azimuth az isolate`, because a new process does not know about it.
    Raises LaunchError if a node exits, engines crash repeatedly, or the wait times out.
    """
    platform.wait_serving(nodes, on_progress=on_progress)
    platform.restore_isolation()
