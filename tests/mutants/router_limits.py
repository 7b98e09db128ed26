"""Bugs in the lists of clients and in the timeouts of a router, which the simulator must find."""

from tests.mutants import ROUTER_TESTS, Mutant

MUTANTS = (
    Mutant(
        why="CLIENT LIST shows a router's client again for each of its links",
        file="cluster/front/session/client_list.py",
        old='(number := int(line[3 : line.index(b" ")])) not in local_ids:',
        new='number := int(line[3 : line.index(b" ")]):',
        test=ROUTER_TESTS + "test_client_list_shows_each_client_once[sharded]",
    ),
    Mutant(
        why="a router's timeouts count the time in which it does not run",
        file="cluster/router/running_clock.py",
        old="min(real_us - self._ticked_us, self._step_us_max)",
        new="real_us - self._ticked_us",
        test=ROUTER_TESTS + "test_starved_router_does_not_blame_a_healthy_cluster[sharded]",
    ),
    Mutant(
        why="a router disconnects live clients whose commands have waited during its pause",
        file="cluster/forwarder/forwarder.py",
        old="(session.has_ended or session.farewell)",
        new="True",
        test=ROUTER_TESTS + "test_starved_router_does_not_blame_a_healthy_cluster[plain]",
    ),
)
