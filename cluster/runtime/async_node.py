"""A node of an asynchronous cluster: `python -m azimuth.cluster.runtime.async_node`.

`durability = "async"` is the baseline that Azimuth is compared with: stock Valkey Cluster, where an
acknowledged write exists only in the primary's memory until a replica receives it. The configuration,
arguments, commands and admin service are those of a durable cluster, so the same faults can be injected into
both. This process is a wrapper. It starts one valkey-server, which serves clients directly, and reports its
status (proto/admin.proto):

    raft_role    leader if the engine is a primary, otherwise follower
    serving      primary, replica, rebuilding (a full sync is running), or recovering (the engine is
                 loading, has lost its primary, or is a primary that sees no majority of primaries)
    term         the configuration epoch of the shard
    offsets      Valkey's replication offset; commit and applied are equal, as nothing is ever committed
    counters     `failed:ID` for every node that the engine suspects

Rules:
1. The engine dies with the wrapper (guard.py). If the engine dies first, the wrapper restarts it empty.
2. An engine that would restart as a primary waits, for at most COME_UP_EMPTY_AFTER_S, until a replica with
   data has replaced it (async_failover.py). ElastiCache also replaces such a node and does not let it lead.
3. If the engine dies without ever answering, its options or its port are wrong. The wrapper then prints one
   line and exits with code 75, because the port may become free.
4. The engines open their own connections, so `Isolate` refuses to cut links. A tool that cuts links must act
   as a proxy between the nodes and pass `--links FILE` (`load_links`). Each engine then announces the proxy's
   address and connects from a source address that identifies it.

Not implemented: killing a hung engine (its peers replace it, and it follows them when it resumes);
persistence of any kind; `WAIT`, which is up to the client.
"""

import argparse
import asyncio
import os
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import grpc
import uvloop

from azimuth import __version__
from azimuth.cluster.az.topology import redis_node_id
from azimuth.cluster.errors import AzimuthError, ConfigError, EngineError, ServiceError
from azimuth.cluster.runtime.async_failover import (
    FAILED,
    TAKEOVER_AFTER_S,
    Wrappers,
    may_come_up_empty,
    takes_over,
)
from azimuth.cluster.runtime.async_valkey import (
    LOG_NAME,
    Addresses,
    EngineLink,
    View,
    command_line,
    direct_addresses,
    load_links,
    nodes_conf,
    prepare,
)
from azimuth.cluster.runtime.pb import admin_pb2, admin_pb2_grpc
from azimuth.cluster.runtime.process_setup import JsonLog, exit_code_of, now_us
from azimuth.cluster.runtime.startup import restartable_host_errors
from azimuth.cluster.runtime.valkey.process import open_engine_log
from azimuth.cluster.system.config import (
    ClusterConfig,
    check_runnable,
    load,
)
from azimuth.cluster.system.valkey.binary import GUARD, describe_exit, find_engine, guarded
from azimuth.cluster.types import NodeId

WATCH_S: Final = 0.1
POLL_TIMEOUT_S: Final = 0.5  # a Status call times out after 1 s
DIGEST_TIMEOUT_S: Final = 30.0
BOOT_TIMEOUT_S: Final = 30.0
RESTART_PAUSE_S: Final = 0.5
COME_UP_EMPTY_AFTER_S: Final = 30.0
END_TIMEOUT_S: Final = 5.0
_Base: Any = admin_pb2_grpc.AdminServicer  # generated code, not annotated


class AsyncNode:
    """A node that supervises one stock Valkey, in a cluster with asynchronous replication. The caller must
    change the working directory to `data`/engine before calling `run`."""

    def __init__(
        self, config: ClusterConfig, node_id: NodeId, data: Path, addresses: dict[NodeId, Addresses]
    ):
        topology = config.topology
        self.topology = topology
        self.spec = topology.node(node_id)
        self.shard = topology.shard(self.spec.shard)
        self.directory = data / "engine"
        self.log = JsonLog(node=node_id, shard=self.spec.shard, az=self.spec.az)
        self.started_us = now_us()
        self.stopped = asyncio.Event()
        self.wrappers = Wrappers(topology.nodes, topology.cluster_id)
        names = {redis_node_id(topology.cluster_id, node.id): node.id for node in topology.nodes}
        self.link = EngineLink(names)
        self.digest_link = EngineLink(names)  # separate, so that a long digest does not delay Status
        self.version = ""
        self.engine_pid = 0
        self.trouble = ""
        self.deaths = 0  # consecutive deaths of the engine
        self._conf = nodes_conf(topology, node_id, addresses)
        binary = find_engine(config.engine_path)
        at, sessions = addresses[node_id], config.limits.sessions_max
        self._argv = command_line(binary, self.directory, self.spec, at, sessions)
        self._serving = ""
        self._suspected_since: float | None = None

    # -- lifecycle -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run the engine and the admin service until `stop` is called. Raises ConfigError or EngineError."""
        server = self._bind()
        await server.start()
        supervising = asyncio.ensure_future(self._supervise_engine())
        stopping = asyncio.ensure_future(self.stopped.wait())
        watching = asyncio.ensure_future(self._watch())
        tasks: list[asyncio.Future[Any]] = [supervising, stopping, watching]
        self.log.info("node_started", port=self.spec.port, peer_port=self.spec.peer_port, pid=os.getpid())
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            self.stopped.set()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await self.wrappers.close()
            await server.stop(None)
            self.log.info("node_stopped")

    def _bind(self) -> grpc.aio.Server:
        server = grpc.aio.server(options=(("grpc.so_reuseport", 0),))
        add: Any = admin_pb2_grpc.add_AdminServicer_to_server
        add(AsyncAdmin(self), server)
        where = f"{self.spec.host}:{self.spec.peer_port}"
        try:
            port = server.add_insecure_port(where)
        except RuntimeError:
            port = 0
        if port == 0:
            raise ConfigError(f"cannot listen on {where} for administration: is the port in use?")
        return server

    async def _supervise_engine(self) -> None:
        while True:
            if prepare(self.directory, self._conf):
                await self._wait_replaced()
            await self._run_engine_once()
            await asyncio.sleep(RESTART_PAUSE_S)

    async def _wait_replaced(self) -> None:
        """Delay the restart of this primary, which has lost its data, until a replica has been promoted.

        An earlier restart would make the replicas resynchronize from an empty primary and lose their data
        too. The wait also ends if no replica has data, or after the timeout COME_UP_EMPTY_AFTER_S.
        """
        deadline = time.monotonic() + COME_UP_EMPTY_AFTER_S
        nodes = [node.id for node in self.shard.nodes if node.id != self.spec.id]
        while not may_come_up_empty(self.spec.id, self.shard, await self.wrappers.survey(nodes)):
            if time.monotonic() > deadline:
                self.log.warning("came_up_empty", waited_s=COME_UP_EMPTY_AFTER_S)
                return
            await asyncio.sleep(WATCH_S)

    async def _run_engine_once(self) -> None:
        """Start the engine and wait until it exits. Terminate the engine if this task is cancelled."""
        with open_engine_log(self.directory / LOG_NAME) as output:
            process = await asyncio.create_subprocess_exec(
                *guarded(self._argv),
                stdin=asyncio.subprocess.PIPE if GUARD == "pipe" else asyncio.subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=self.directory,
            )
        try:
            await self._boot(process)
            await process.wait()
        finally:
            self.engine_pid = 0
            self.link.close()
            self.digest_link.close()
            await _end(process)
        self.trouble = describe_exit(process.returncode or 0, self.directory / LOG_NAME)
        self.deaths += 1
        self.log.error("engine_died", reason=self.trouble)
        if not self.version:
            raise EngineError(f"the engine {self.trouble}")

    async def _boot(self, process: asyncio.subprocess.Process) -> None:
        """Wait until the engine answers or exits. Raises EngineError if it does neither within
        BOOT_TIMEOUT_S."""
        deadline = time.monotonic() + BOOT_TIMEOUT_S
        while process.returncode is None:
            with suppress(EngineError):
                view = await self.link.poll(POLL_TIMEOUT_S)
                self.version, self.engine_pid, self.trouble, self.deaths = view.version, view.pid, "", 0
                self.log.info("engine_booted", version=view.version, pid=view.pid)
                return
            if time.monotonic() > deadline:
                raise EngineError(f"the engine does not answer within {BOOT_TIMEOUT_S:g} s of its start")
            await asyncio.sleep(0.01)

    def stop(self) -> None:
        self.stopped.set()

    # -- watching ------------------------------------------------------------------------------------------

    async def poll(self) -> View | None:
        """Poll the engine's state. Returns None if the engine is not running or does not answer."""
        if not self.engine_pid:
            return None
        try:
            view = await self.link.poll(POLL_TIMEOUT_S)
        except EngineError:
            return None
        return view

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(WATCH_S)
            view = await self.poll()
            serving = serving_of(view)
            if serving != self._serving:
                self.log.info(
                    "serving_changed",
                    old=self._serving,
                    new=serving,
                    offset=None if view is None else view.offset,
                    term=None if view is None else view.epoch,
                )
                self._serving = serving
            await self._maybe_take_over(view)

    async def _maybe_take_over(self, view: View | None) -> None:
        if view is None or view.is_primary or view.primary is None or view.primary not in view.failed:
            self._suspected_since = None
            return
        now = time.monotonic()
        if self._suspected_since is None:
            self._suspected_since = now
        if now - self._suspected_since < TAKEOVER_AFTER_S:
            return
        nodes = [node.id for node in self.topology.nodes]
        survey = await self.wrappers.survey(nodes)
        if self.spec.id not in survey.answers:
            return
        if takes_over(self.spec.id, view.primary, self.shard, nodes, survey):
            self.log.warning("takeover", of=view.primary, offset=view.offset)
            self._suspected_since = None
            with suppress(EngineError):
                await self.link.order(("CLUSTER", "FAILOVER", "TAKEOVER"), POLL_TIMEOUT_S)

    # -- a planned failover --------------------------------------------------------------------------------

    async def hand_over(self, to: NodeId | None) -> str:
        """Start a planned failover and return the node that takes over. Raises ValueError with the reason if
        no node can."""
        if to == self.spec.id:
            return await self._lead()
        view = await self.poll()
        if view is None or not view.is_primary:
            raise ValueError(f"{self.spec.id} is not the primary of its shard")
        others = [node.id for node in self.shard.nodes if node.id != self.spec.id]
        if to is not None and to not in others:
            raise ValueError(f"{to} is not a replica of shard {self.shard.id}")
        answers = (await self.wrappers.survey(others)).answers
        able = [node for node in sorted(answers) if answers[node].serving == "replica"]
        if to is None:
            to = max(able, key=lambda node: answers[node].applied_offset, default=None)
        if to is None or to not in able:
            which = f"{to} does not follow" if to else "no replica follows"
            raise ValueError(f"{which} {self.spec.id} at the moment")
        try:
            reply = await self.wrappers.ask_to_lead(to)
        except grpc.aio.AioRpcError as error:
            raise ValueError(f"{to} does not answer ({error.code().name.lower()})") from None
        if not reply.accepted:
            raise ValueError(reply.reason)
        return to

    async def _lead(self) -> NodeId:
        """Make this replica the primary by sending CLUSTER FAILOVER to its Valkey. Returns this node's id."""
        try:
            await self.link.order(("CLUSTER", "FAILOVER"), POLL_TIMEOUT_S)
        except EngineError as error:
            raise ValueError(f"{self.spec.id}: {error}") from None
        return self.spec.id


def serving_of(view: View | None) -> str:
    """Return the state that `azimuth status` shows for a node whose Valkey reports `view`: primary, replica,
    rebuilding or recovering."""
    if view is None or (view.is_primary and not view.serves):
        return "recovering"
    if view.is_primary:
        return "primary"
    if view.syncing:
        return "rebuilding"
    return "replica" if view.link_up else "recovering"


async def _end(process: asyncio.subprocess.Process) -> None:
    """Send SIGTERM to the engine, and SIGKILL if it still runs after END_TIMEOUT_S."""
    if process.returncode is None:
        with suppress(ProcessLookupError):
            process.terminate()
    try:
        await asyncio.wait_for(process.wait(), END_TIMEOUT_S)
    except TimeoutError:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


class AsyncAdmin(_Base):  # type: ignore[misc]  # its base is Any, see above
    def __init__(self, node: AsyncNode) -> None:
        self._node = node

    async def Status(self, request: object, context: object) -> admin_pb2.StatusReply:
        node = self._node
        reply = admin_pb2.StatusReply(
            cluster_id=node.topology.cluster_id,
            node=node.spec.id,
            shard=node.shard.id,
            az=node.spec.az,
            raft_role="follower",
            version=__version__,
            engine_version=node.version,
            engine_pid=node.engine_pid,
            engine_trouble=node.trouble,
            engine_deaths=node.deaths,
            uptime_ms=(now_us() - node.started_us) // 1000,
        )
        view = await node.poll()
        reply.serving = serving_of(view)
        if view is None:
            if node.engine_pid:
                reply.engine_trouble = "does not answer"
            return reply
        reply.raft_role = "leader" if view.is_primary else "follower"
        reply.term = view.epoch
        reply.leader = view.primary or ""
        reply.commit_offset = reply.applied_offset = max(0, view.offset)
        for failed in sorted(view.failed):
            reply.counters[FAILED + failed] = 1
        return reply

    async def Digest(self, request: object, context: Any) -> admin_pb2.DigestReply:
        try:
            offset, digest = await self._node.digest_link.digest(DIGEST_TIMEOUT_S)
        except EngineError as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, f"the engine {error}")
            raise AssertionError from None
        return admin_pb2.DigestReply(offset=offset, digest=digest)

    async def Isolate(self, request: admin_pb2.IsolateRequest, context: Any) -> admin_pb2.IsolateReply:
        if request.azs:
            await context.abort(
                grpc.StatusCode.FAILED_PRECONDITION,
                "the nodes of an asynchronous cluster cannot cut links: Valkey makes its connections itself",
            )
        return admin_pb2.IsolateReply()

    async def Transfer(self, request: admin_pb2.TransferRequest, context: object) -> admin_pb2.TransferReply:
        try:
            to = await self._node.hand_over(NodeId(request.to_node) if request.to_node else None)
        except ValueError as error:
            return admin_pb2.TransferReply(accepted=False, reason=str(error))
        return admin_pb2.TransferReply(accepted=True, reason=f"handing over to {to}")


# -- the process -------------------------------------------------------------------------------------------


async def serve(
    config: ClusterConfig, node_id: NodeId, data: Path, addresses: dict[NodeId, Addresses]
) -> int:
    node = AsyncNode(config, node_id, data, addresses)
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:
            loop.add_signal_handler(number, node.stop)
    await node.run()
    return 0


def run(config_path: Path, node_id: str, data: Path | None, links: Path | None = None) -> int:
    """Run a node in the foreground until SIGTERM and return the exit code. Raises AzimuthError with a
    one-line message."""
    config = load(config_path)
    if config.durability != "async":
        raise ConfigError(f'{config_path}: durability is "{config.durability}": cluster.runtime.main runs it')
    check_runnable(config, config_path, node_id)
    topology = config.topology
    addresses = direct_addresses(topology) if links is None else load_links(links, topology, NodeId(node_id))
    directory = (data or config_path.parent / "nodes" / node_id).absolute()
    try:
        (directory / "engine").mkdir(mode=0o700, parents=True, exist_ok=True)
        os.chdir(directory / "engine")  # the engine's socket path is relative (async_valkey.py)
    except OSError as error:
        raise ServiceError(f"--data {directory}: {error.strerror}") from None  # it may not be mounted yet
    with restartable_host_errors(), asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(serve(config, NodeId(node_id), directory, addresses))


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m azimuth.cluster.runtime.async_node",
        description="Run one node of an asynchronous cluster.",
    )
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--node", required=True)
    parser.add_argument("--data", type=Path)
    parser.add_argument("--links", type=Path, help="addresses of proxies between the nodes")
    options = parser.parse_args(argv)
    try:
        return run(options.config, options.node, options.data, options.links)
    except AzimuthError as error:
        print(f"azimuth: {error}", file=sys.stderr)
        return exit_code_of(error)


if __name__ == "__main__":
    sys.exit(main())
