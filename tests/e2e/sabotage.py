"""Faults inside a node that no client can cause."""

import os
import signal

import redis

from azimuth.cluster.runtime.valkey.process import SOCKET_NAME
from azimuth.cluster.system.socket_directory import LINK
from tests.support.waiting import wait_until


def engine_client(cluster, node, database=0):
    """Return a client of a node's engine that bypasses the node."""
    directory = cluster.launcher.node_directory(node) / "engine"
    path = (directory / LINK).resolve() if (directory / LINK).is_symlink() else directory
    return redis.Redis(unix_socket_path=str(path / SOCKET_NAME), db=database)


def write_on_replica_only(cluster, node, *command, database=0):
    """Run a write directly on a replica's engine, so that its data differ from the log."""
    with engine_client(cluster, node, database) as engine:
        engine.config_set("replica-read-only", "no")
        engine.execute_command(*command)
        engine.config_set("replica-read-only", "yes")


def count_repairs(cluster, node):
    return (cluster.launcher.node_directory(node) / "node.log").read_text().count("repair_finished")


def wait_for_repair(cluster, *nodes):
    """Wait until the replicas in which a check has found a mismatch have been rebuilt."""
    wait_until(lambda: all(count_repairs(cluster, node) for node in nodes), "the repair has ended")
    cluster.wait_caught_up()


def crash_engine(cluster, node, times):
    """Kill the node's engine, and each successor as soon as it has a process id."""
    killed = {0}
    for _ in range(times):
        wait_until(lambda: cluster.engine_pid(node) not in killed, f"{node} has a new engine")
        pid = cluster.engine_pid(node)
        killed.add(pid)
        os.kill(pid, signal.SIGKILL)
