"""The exit code of a node whose host is not ready yet. A supervisor must restart such a node."""

import errno
import os
import re
import socket
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest

from azimuth.cluster.control.operations.systemd_unit import TEMPLATE
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.runtime.main import serve
from azimuth.cluster.runtime.process_setup import EXIT_DISK, exit_code_of
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.system.directory import RealDirectory
from tests.support.topologies import make_topology

pytestmark = pytest.mark.process

FINAL = set(map(int, re.findall(r"^RestartPreventExitStatus=(.*)$", TEMPLATE.read_text(), re.M)[0].split()))


class Host:
    """The files and ports of one node. Each method takes away something that the node needs."""

    def __init__(self, directory, monkeypatch, cleanup):
        self.directory, self.monkeypatch, self.cleanup = directory, monkeypatch, cleanup
        self.data = directory / "data"
        self.taken = cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
        with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as two:
            self.ports = {"port": one.getsockname()[1], "peer_port": two.getsockname()[1]}
        self.options = {}

    async def exit_code(self):
        topology = make_topology()
        first, *others = topology.nodes
        topology = topology.with_nodes(first.shard, [replace(first, **self.ports), *others])
        with pytest.raises(AzimuthError) as raised:
            await serve(
                ClusterConfig(topology, **self.options), self.directory / "c.toml", first.id, self.data
            )
        return exit_code_of(raised.value)

    def address_is_not_assigned(self):
        def bind(*_):
            raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))

        self.monkeypatch.setattr(socket.socket, "bind", bind)

    def client_port_is_in_use(self):
        self.ports["port"] = self.taken.getsockname()[1]

    def peer_port_is_in_use(self):
        self.ports["peer_port"] = self.taken.getsockname()[1]

    def log_is_still_locked(self):
        self.cleanup.enter_context(closing(RealDirectory(self.data / "wal")))

    def volume_is_not_mounted(self):
        self.data.symlink_to(self.directory / "volume" / "data")

    def parent_is_not_mounted(self):
        self.volume_is_not_mounted()
        self.data /= "node"

    def key_file_is_missing(self):
        self.options["encryption"] = f"file:{self.directory / 'master.keys'}"

    def key_file_is_empty(self):
        self.key_file_is_missing()
        (self.directory / "master.keys").touch()

    def key_command_is_missing(self):
        self.options["encryption"] = f"command:{self.directory / 'wrap'}"

    def certificates_are_missing(self):
        self.options["tls"] = "tls"

    def engine_is_missing(self):
        self.options["engine_path"] = str(self.directory / "valkey-server")

    def module_is_missing(self):
        self.options["modules"] = (str(self.directory / "json.so"),)


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setattr("asyncio.unix_events._UnixSelectorEventLoop.add_signal_handler", lambda *_: None)
    with ExitStack() as cleanup:
        yield Host(tmp_path, monkeypatch, cleanup)


@pytest.mark.parametrize("condition", [name for name in vars(Host) if "_is_" in name or "_are_" in name])
async def test_condition_that_can_pass_allows_a_restart(host, condition):
    getattr(host, condition)()
    assert await host.exit_code() == os.EX_TEMPFAIL not in FINAL


async def test_data_of_a_newer_release_forbid_a_restart(host):
    host.data.mkdir()
    (host.data / "layout.json").write_text('{"format": 2}')
    assert await host.exit_code() in FINAL


def test_systemd_restarts_a_node_whose_disk_was_full():
    assert EXIT_DISK not in FINAL
