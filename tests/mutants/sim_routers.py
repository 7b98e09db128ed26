"""Bugs in routers and followers that the simulator must find: one or more for each of their promises. Those
for subscribers are in messages.py."""

from tests.mutants import ROUTER_TESTS, Mutant

IN_FLIGHT, LANE = "cluster/router/in_flight.py", "cluster/router/routing_lane.py"
REFUSED_PART = ROUTER_TESTS + "test_split_write_that_one_shard_refuses_is_in_doubt"
ORDER = ROUTER_TESTS + "test_pipeline_is_committed_in_its_order"

MUTANTS = (
    Mutant(
        why="a router closes the connection over a write in doubt by default",
        file="cluster/router/host.py",
        old="closes_in_doubt: bool = False",
        new="closes_in_doubt: bool = True",
        test=ROUTER_TESTS + "test_write_in_doubt_is_answered_on_the_open_connection[plain]",
    ),
    Mutant(
        why="a router splits MSET by default",
        file="cluster/router/host.py",
        old="return self.cross_slot is CrossSlotMode.AUTO and",
        new="return False and",
        test=ROUTER_TESTS + "test_mset_is_committed_whole_or_refused_by_default[sharded]",
    ),
    Mutant(
        why="a node runs a router's command behind one that it has redirected",
        file="cluster/front/session/dispatcher.py",
        old="if binding is not None and binding.has_redirected:",
        new="if False:",
        test=ROUTER_TESTS + "test_redirected_command_is_not_overtaken[sharded]",
    ),
    Mutant(
        why="a node serves a router's connection that is meant for another node",
        file="cluster/front/forwarding/identity.py",
        old='OTHER_NODE if any(differs) else ""',
        new='""',
        test=ROUTER_TESTS + "test_connection_that_reaches_another_node_carries_no_command[python]",
    ),
    Mutant(
        why="a router does not poll a node again after it has failed",
        file="cluster/router/poller.py",
        old="if waited_us >= (SEED_RECONNECT_US if may_wait else RECONNECT_US):",
        new="if not poll.problem:",
        test=ROUTER_TESTS + "test_router_serves_again_after_all_nodes_have_lost_power",
    ),
    Mutant(
        why="a write that has waited is sent after its client has gone",
        file="cluster/front/session/abandonment.py",
        old="return self._commands.has_client_ended and self.is_abandoned_by_end",
        new="return False",
        test=ROUTER_TESTS + "test_write_is_not_sent_after_its_client_has_timed_out[sharded]",
    ),
    Mutant(
        why="a forwarder does not notice a short pause of its process",
        file="cluster/forwarder/pause_detector.py",
        old="PAUSE_US: Final = WAIT_US_MAX",
        new="PAUSE_US: Final = 2 * WAIT_US_MAX",
        test=ROUTER_TESTS + "test_write_is_not_sent_after_its_client_has_timed_out_during_a_short_pause",
    ),
    Mutant(
        why="a forwarder closes the connection of a client that a full node refuses",
        file="cluster/forwarder/forwarder.py",
        old="elif refusal.is_full:\n            return",
        new="elif refusal.is_full:\n            reason = CloseReason.STOPPED",
        test=ROUTER_TESTS + "test_client_that_a_full_node_refuses_stays_connected[sharded]",
    ),
    Mutant(
        why="a blocking command that is sent again starts its timeout again",
        file="cluster/front/session/blocking_timeout.py",
        old="max(round(timeout_ms) - waited_ms, TIMEOUT_MS_MIN)",
        new="round(timeout_ms)",
        test=ROUTER_TESTS + "test_blocking_pop_keeps_its_time_left_across_failovers[plain]",
    ),
    Mutant(
        why="a router does not load a script again after a restart of the cluster",
        file="cluster/router/known_scripts.py",
        old="if (primary, digest) in self._loads or (script",
        new="if any(one == digest for _, one in self._loads) or (script",
        test=ROUTER_TESTS + "test_script_outlives_a_restart_of_all_nodes[plain]",
    ),
    Mutant(
        why="a router runs a transaction although the connection that watched its keys is gone",
        file=LANE,
        old="if request.is_watched and (self._is_watch_lost or link is None or link is not self._watching):",
        new="if False:",
        test=ROUTER_TESTS + "test_watch_holds_across_failovers[sharded]",
    ),
    Mutant(
        why="a part of a split command whose reply is lost is sent again without being settled",
        file="cluster/forwarder/resumption.py",
        old="self._is_queried, self._outcomes = True, dict(zip(query.numbers, outcomes, strict=True))",
        new="self._is_queried, self._outcomes = True, dict.fromkeys(query.numbers, NoReply.ABSENT)",
        test=ROUTER_TESTS + "test_each_part_of_a_split_command_runs_once",
    ),
    Mutant(
        why="a split write that ran in part is reported as not executed",
        file="cluster/router/splitting.py",
        old='_ONLY_SOME_KEYS if self._spec.is_write else ""',
        new='""',
        test=REFUSED_PART,
        not_swept="a router sends a refused part again, unless the engine has refused it, as with BUSY",
    ),
    Mutant(
        why="a pipeline in total order is sent to all shards at once",
        file=IN_FLIGHT,
        old="self._order is PipelineOrder.SLOT\n",
        new="True\n",
        test=ORDER + "[total-python]",
    ),
    Mutant(
        why="a pipeline's refused commands for one slot are sent again in reverse order",
        file=LANE,
        old="reversed(list(zip(sent, decide(outcomes), strict=True)))",
        new="zip(sent, decide(outcomes), strict=True)",
        test=ORDER + "[slot-python]",
    ),
    Mutant(
        why="a link that is kept does not get a later change of its client's record",
        file="cluster/front/forwarding/record_copy.py",
        old="if self._record is not self._client.record and self._failure is None:",
        new="if False:",
        test=ROUTER_TESTS + "test_every_link_follows_the_state_of_its_connection[sharded]",
    ),
    Mutant(
        why="each command of a pipeline waits again for a shard without a primary",
        file="cluster/front/session/outage_wait.py",
        old="if self._outages is None:\n            return wait_us",
        new="if True:\n            return wait_us",
        test=ROUTER_TESTS + "test_pipeline_waits_once_for_a_shard_without_a_primary[sharded]",
    ),
)
