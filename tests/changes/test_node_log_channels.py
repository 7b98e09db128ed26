"""The threads that send the feed's requests, with a link that needs no node."""

import threading
from contextlib import closing
from types import SimpleNamespace

from azimuth.cluster.changes.commands import node_logs
from azimuth.cluster.changes.log_client import Channel
from azimuth.cluster.changes.log_protocol import Kind
from tests.support.waiting import wait_until


def test_request_does_not_wait_for_the_one_that_it_replaces(monkeypatch) -> None:
    """A read at the end of a log is answered late, and a search for a time leaves one behind."""
    has_news, links, closed, answers = threading.Event(), [], [], []

    def ask(request):
        if request == "at the end":
            has_news.wait()
        return request

    def connect(login, tls, node):
        links.append(node)
        return SimpleNamespace(ask=ask, close=lambda: closed.append(node))

    client = SimpleNamespace(shards=lambda: ["0001"], has_shards=True, unreachable="")
    monkeypatch.setattr(node_logs, "LogClient", lambda *_: client)
    monkeypatch.setattr(node_logs, "_ClientLink", connect)
    launcher = SimpleNamespace(config=SimpleNamespace(tls=False, plain=False), directory=None, topology=None)
    with closing(node_logs.NodeLogs(launcher, None)) as logs:

        def send(request):
            logs.send(Channel(Kind.READ, "0001"), "node", request, answers.append)

        def await_answer(request):
            wait_until(lambda: logs.wait(0) or request in answers, f"the read {request} is answered")

        try:
            send("at the end")
            for request in ("from the start", "from the middle"):
                send(request)
                await_answer(request)
        finally:
            has_news.set()
        await_answer("at the end")
        wait_until(lambda: closed, "the connection of the replaced request is closed")
        assert (len(links), len(closed)) == (2, 1)
