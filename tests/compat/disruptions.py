"""Operator commands and failovers for the differential test, which run while random clients send commands.

Replies are not compared meanwhile. But no node or router may exit, lose its engine or log a contained error.
"""

import random
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from azimuth.cluster.control.slowness import slowness
from tests.compat.conversations import USERS, Dialogues, a_stream
from tests.compat.servers import Pair, run_dialogue, run_stream

CLIENTS: Final = 3
REPLY_TIMEOUT_S: Final = 0.5
COMMAND_TIMEOUT_S: Final = 120 * slowness()
BAD_EVENTS: Final = ("client_error_contained", "engine_died", "mismatch_found", "peer_broke_protocol")
# The arguments of `azimuth`. ELECTION waits for another primary.
DISRUPTIONS: Final = {
    "failover": ["failover 0001"],
    "primary killed": ["node kill {primary}", "ELECTION", "node start {primary}"],
    "primary paused": ["node pause {primary}", "ELECTION", "node resume {primary}"],
    "primary isolated": ["az isolate {primary_zone}", "ELECTION", "az heal {primary_zone}"],
    "replica killed": ["node kill {replica}", "node start {replica}"],
    "replica replaced": ["node replace {replica}"],
    "zone drained": ["az drain {primary_zone}", "az undrain {primary_zone}"],
    "user changed": ["user update limited --access=+@connection", "user update limited --access={limited}"],
    "login switched": ["acl apply open-access", "acl apply all-users"],
    "parameter changed": ["parameters set hz 20", "parameters set hz 10"],
    "snapshot and check": ["snapshot create {unique_name} --store {store}", "check"],
}


def disrupt(pair: Pair, name: str, dialogues: Dialogues, seed: str) -> list[str]:
    """Run the disruption `name` under load, and wait until the cluster is healthy. Returns the problems."""
    cluster, launcher = pair.cluster, pair.cluster.launcher
    primary = cluster.primary()
    values = {
        "primary": primary,
        "primary_zone": cluster.az_of(primary),
        "replica": random.Random(seed).choice(pair.replicas_beside(primary)),
        "limited": USERS["limited"],
        "unique_name": f"after-{seed.rpartition('/')[2]}",
        "store": launcher.directory.parent / "store",
    }
    with _random_clients(pair, dialogues, seed):
        for line in DISRUPTIONS[name]:
            if line == "ELECTION":
                cluster.primary(but=primary)
                continue
            words = [*(word.format(**values) for word in line.split()), "--dir", str(launcher.directory)]
            done = subprocess.run(
                [sys.executable, "-m", "azimuth", *words],
                capture_output=True,
                text=True,
                timeout=COMMAND_TIMEOUT_S,
                check=False,
            )
            if done.returncode:
                return [f"`azimuth {line}` exited with {done.returncode}: {done.stdout}{done.stderr}"]
    pair.reload_configuration()
    if found := problems(pair):
        return found
    pair.require_login(pair.needs_login)
    pair.find_roles()
    return []


def problems(pair: Pair) -> list[str]:
    """Describe each node or router that has exited, and each logged event that no client may cause."""
    launcher = pair.cluster.launcher
    running = launcher.running()
    found = [
        f"node {node} has exited: {launcher.last_words(node)}"
        for node in launcher.node_ids()
        if node not in running
    ]
    for path in sorted(launcher.directory.glob("nodes/*/node.log*")):
        lines = path.read_text(encoding="utf-8", errors="replace").splitlines()
        found += [line for line in lines if any(f'"{event}"' in line for event in BAD_EVENTS)]
    if pair.router is not None:
        output = pair.router.program.output
        found += [line for line in output.splitlines() if any(event in line for event in BAD_EVENTS)]
        if not pair.router.program.is_running:
            found.append(f"the router has exited: {output[-2000:]}")
    return found


@contextmanager
def _random_clients(pair: Pair, dialogues: Dialogues, seed: str) -> Iterator[None]:
    """Send conversations to the router or else to all nodes from several threads, and ignore the replies."""
    addresses = pair.cluster.addresses if pair.router is None else [pair.router.address]
    stop = threading.Event()
    errors: list[Exception] = []

    def send(rng: random.Random) -> None:
        try:
            while not stop.wait(0.02):
                address = rng.choice(addresses)
                with suppress(OSError):
                    if rng.random() < 0.2:
                        run_stream(address, a_stream(rng), REPLY_TIMEOUT_S)
                    else:
                        run_dialogue(address, dialogues.a_dialogue(rng, is_compared=False), REPLY_TIMEOUT_S)
        except Exception as error:
            errors.append(error)

    threads = [threading.Thread(target=send, args=[random.Random(f"{seed}/{n}")]) for n in range(CLIENTS)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    if errors:
        raise errors[0]
