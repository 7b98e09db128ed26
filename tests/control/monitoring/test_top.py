"""The rounds and the screen of `azimuth top`, with scripted nodes."""

import io
from types import SimpleNamespace

import pytest

from azimuth.cli.monitoring import top as screen
from azimuth.cli.output import LiteralConsole
from azimuth.cluster.control.monitoring import top
from azimuth.cluster.runtime.pb.admin_pb2 import TopKey, TopReply

NODES = [
    SimpleNamespace(id=f"{shard}-{number}", shard=shard, journal_only=False)
    for shard in ("0001", "0002", "0003")
    for number in ("001", "002", "003")
]
TOPOLOGY = SimpleNamespace(nodes=NODES)
ZONE = {node.id for node in NODES[::3]}


class Nodes:
    """An admin client and a clock. A call that includes a silent node lasts until its timeout."""

    def __init__(self, keys=(b"key",)):
        self.keys, self.silent, self.now_s = keys, set(), 0.0

    def monotonic(self):
        return self.now_s

    def statuses(self, nodes, timeout_s):
        self.now_s += timeout_s if self.silent & set(nodes) else 0
        return dict.fromkeys(set(nodes) - self.silent)

    def call_each(self, requests, method, timeout_s):
        self.now_s += max(request.duration_ms for request in requests.values()) / 1000
        return {node: self._reply(requests[node]) for node in self.statuses(requests, timeout_s)}

    def _reply(self, request):
        reply = TopReply(seconds=1, calls=10, used_bytes=1000, keys_by_database={0: len(self.keys)})
        for number, key in enumerate(self.keys):
            client = {"name": b"[red]:smile:", "address": b"10.0.0.1:%d" % number}
            reply.hot_keys.add(key=key, amount=1)
            reply.clients.add(calls=1, **client)
            reply.slow.add(command="GET", key=TopKey(key=key), duration_us=20_000, **client)
            if request.cursor:
                reply.scan.biggest.add(key=key, amount=100, type="string")
        return reply


def observed(nodes, monkeypatch):
    monkeypatch.setattr(top, "time", nodes)
    observer = top.Top(nodes, 5)
    observer.observe(TOPOLOGY, 1000)
    return observer


def printed(view, **size):
    console = LiteralConsole(file=io.StringIO(), **size)
    console.print(view(console))
    return console.file.getvalue()


def test_silent_zone_does_not_delay_every_round_and_is_included_after_its_return(monkeypatch):
    nodes = Nodes()
    nodes.silent = ZONE
    observer = observed(nodes, monkeypatch)
    for _ in range(4):
        observer.observe(TOPOLOGY, 1000)
    assert nodes.now_s == top.PROBE_TIMEOUT_S + 5
    assert observer.has_scanned_all and observer.report()["problems"].keys() == ZONE
    nodes.silent = set()
    for _ in range(5):
        observer.observe(TOPOLOGY, 1000)
    assert not observer.report()["problems"]


@pytest.mark.parametrize(
    ("key", "shown"),
    [(b"\x1b[2J\x1b[Hend", r"\u001b[2J\u001b[Hend"), (b"a\r\n\x07\x08b", r"a\u000d\n\u0007\u0008b")],
)
def test_key_with_control_characters_is_shown_completely(monkeypatch, key, shown):
    report = observed(Nodes([key]), monkeypatch).report()
    text = printed(lambda console: screen.top_view(report), width=200)
    assert text.count(shown) == 9, "three lists have the key of each shard"
    assert "[red]:smile: 10.0.0.1:0" in text


def test_live_screen_has_all_lists_and_notes_in_a_small_terminal(monkeypatch):
    nodes = Nodes([b"%d" % number + b"long" * 200 for number in range(5)])
    nodes.silent = ZONE
    report = observed(nodes, monkeypatch).report()
    text = printed(lambda console: screen.fitted_view(report, console), width=80, height=24)
    assert len(text.splitlines()) <= 24
    assert all(title in text for title in ("Hottest keys", "Slowest clients", "Slow commands", "sample"))
    assert "20 ms" in text and all(node in text for node in ZONE)
