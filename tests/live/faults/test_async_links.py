"""The proxy between stock Valkeys on a machine whose loopback interface has only 127.0.0.1, like macOS."""

import json
import os
import socket
import subprocess
from contextlib import closing

import pytest

from azimuth.cluster.live.faults.links import ProxyLinks
from azimuth.cluster.live.faults.proxy import Listener
from tests.live.faults.linked_nodes import A, B, C, a_topology
from tests.support.programs import AZIMUTH
from tests.support.waiting import wait_until

ONE_ADDRESS = "ip link set lo up && ip address del 127.0.0.1/8 dev lo && ip address add 127.0.0.1/32 dev lo"
SCENARIO = """
title = "A primary is cut off"
story = "It goes on acknowledging writes, which are lost."
duration_ms = 4000
subjects = ["azimuth", "async"]
cluster = {shards = 1}
workloads = [{kind = "set", clients = 4, ops_per_second = 60, keys = 3}]
steps = [
    {at_ms = 500, action = "isolate", target = "primary_az:0001"},
    {at_ms = 1500, action = "kill", target = "same"},
    {when = "primary_moved", action = "heal"},
]
expect.async.lost_min = 1
"""


@pytest.mark.process
def test_dialer_is_identified_by_the_process_that_owns_its_socket(tmp_path):
    for node, pid in ((A, "torn"), (B, os.getppid()), (C, os.getpid())):
        (tmp_path / node).write_text(f"{pid}\n")
    files = {str(tmp_path / name): name for name in ("missing", A, B, C)}
    with socket.create_server(("127.0.0.1", 0)) as server:
        listener = Listener(("127.0.0.1", 0), server.getsockname(), B, from_by_pid_file=files)
        with closing(ProxyLinks(a_topology(), [listener])) as links:
            links.start()
            heal = links.cut([(C, B)])
            with socket.create_connection(links.listening[0]) as dialer:
                dialer.sendall(b"at once")
                wait_until(lambda: links.figures().get((C, B)) == (0, 7), "it is held")
                heal()
                with server.accept()[0] as accepted:
                    assert accepted.recv(7, socket.MSG_WAITALL) == b"at once"


@pytest.mark.e2e
def test_comparison_cuts_links_with_a_single_loopback_address(tmp_path):
    namespace = ["sh", "-c", f'exec unshare --net sh -c \'{ONE_ADDRESS} && exec "$@"\' sh "$@"', "sh"]
    if subprocess.run([*namespace, "true"], capture_output=True).returncode:
        pytest.skip("needs network namespaces (Linux, root)")
    (tmp_path / "cut.toml").write_text(SCENARIO)
    command = [*namespace, *AZIMUTH, "scenario", "run", "cut.toml", "--compare", "async", "--json"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout)["async"]["ok"], "the cut has made it lose writes"
