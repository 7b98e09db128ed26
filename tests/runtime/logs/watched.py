"""A slow log watcher with a scripted engine."""

from types import SimpleNamespace

import hiredis

from azimuth.cluster.front.native.core import SlowCommand
from azimuth.cluster.front.session.slow_log import SlowClients
from azimuth.cluster.runtime.logs.slow_log_watcher import SlowLogWatcher


class Watched:
    """A watcher whose engine answers, and whose timers run, only when the test says so."""

    def __init__(self):
        self.entries, self.asked, self.timers = [], [], []
        self.clients = SlowClients(lambda: {"slowlog-log-slower-than": "10000", "slowlog-max-len": "8"})
        front = SimpleNamespace(
            lanes=SimpleNamespace(slow_clients=self.clients),
            publish_state=lambda: None,
        )
        engine = SimpleNamespace(ask=lambda *request: self.asked.append(request))
        host = SimpleNamespace(now_us=int, call_later=lambda delay_us, run: self.timers.append(run))
        self.watcher = SlowLogWatcher(SimpleNamespace(clients=front), engine, host)

    def record(self, name, *words, times=1):
        self.clients.add([SlowCommand(hiredis.pack_command(words), b"10.0.0.1:5", name)] * times)

    def log(self, *words):
        self.entries.insert(0, [len(self.entries), 0, 20_000, list(words), b"", b""])

    def run_timers(self):
        timers, self.timers = self.timers, []
        for run in timers:
            run()

    def answer(self, error=None):
        while self.asked:
            commands, on_replies = self.asked.pop(0)
            count = int(commands[0][2])
            on_replies([error or self.entries[: None if count < 0 else count], [], []])

    def flood(self):
        for _ in range(100):
            self.record(b"other", b"ZADD", b"board", b"1", b"member", times=500)

    def names(self):
        return [command.name for command in self.clients.attributed(b"slow", self.entries)]
