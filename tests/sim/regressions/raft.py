"""Elections, votes and the log, on the Raft core alone.

The scripts use the commands of the golden files. A golden file records everything that happens, while these
only check what must not happen. The group's own `Safety` (tests/raft/safety.py) checks every step.
"""

from collections.abc import Callable

from tests.raft.harness import Cluster
from tests.raft.script import Runner
from tests.sim.regressions.table import Regression, attempt


class Story:
    """A runner for golden script commands that collects failed expectations."""

    def __init__(self, *commands: str) -> None:
        self.lines: list[str] = []
        self._runner = Runner()
        self.execute(*commands)

    @property
    def group(self) -> Cluster:
        return self._runner._group

    def execute(self, *commands: str) -> None:
        self._runner.run([part.strip() for command in commands for part in command.split(";")])

    def expect(self, holds: bool, text: str) -> None:
        if not holds:
            self.lines.append(text)

    def leaders(self) -> list[str]:
        return [str(node.node_id) for node in self.group.leaders()]

    def log(self, name: str) -> list[str]:
        """Return "index/term" for every entry of the node `name`."""
        node = self.group.node(name)
        return [f"{entry.index}/{entry.term}" for entry in node.entries(1, node.last_index, 1 << 30)]  # type: ignore[arg-type]

    def matched(self, leader: str, peer: str) -> int:
        return next(i for n, i in self.group.node(leader).match_indexes().items() if n == peer)


def as_scenario(story: Callable[[], Story]) -> Callable[[], list[str]]:
    return lambda: attempt(lambda: story().lines)


def _vote_then_crash() -> Story:
    """Crash node 3 before its vote for node 1 is durable, so that it may vote again in that term."""
    story = Story("cluster 1 2 3 timeouts 150 250 300; start; hold 3; cut * 2; cut 2 *; time 150; deliver")
    story.expect(not story.leaders(), "a vote that was not durable has counted")
    story.execute("crash 3; mend; island 1; restart 3; run 400")
    story.expect("2" in story.leaders(), "the two that are left elect no node")
    story.execute("mend; run 300")
    story.expect(len(story.leaders()) == 1, f"leaders: {story.leaders()}")
    return story


def _vote_survives() -> Story:
    """Crash node 3 after its vote is durable. It must not vote again in that term."""
    story = Story("cluster 1 2 3 timeouts 150 250 300; start; cut * 2; cut 2 *; time 150")
    story.execute("deliver 1 3; deliver 3 1; deliver 1 3; drop; crash 3; restart 3")
    story.expect(story.group.node("3").vote == "1", "a durable vote is forgotten")
    story.execute("mend; island 1; forge 2 3 vote? term=1 at=0/0; deliver 2 3")
    votes = [packet.message for packet in story.group.packets if packet.from_node == "3"]
    story.expect(not any(getattr(vote, "granted", False) for vote in votes), "two votes in term 1")
    return story


def _late_append() -> Story:
    """Deliver copies of old appends after more entries were added. Nothing may be truncated."""
    story = Story("cluster 1 2 3 timeouts 150 300 300; start; run 200; propose 1 a; copy 1 2; deliver")
    story.execute("propose 1 b c; deliver; unstash; deliver")
    story.execute("forge 1 2 append term=1 at=1/1 round=1; forge 1 2 append term=1 at=0/0 round=1; deliver")
    story.expect(story.log("2") == ["1/1", "2/1", "3/1", "4/1"], f"node 2 has {story.log('2')}")
    story.expect(story.matched("1", "2") == 4, "the leader believes that node 2 has less")
    # The same must hold for uncommitted entries.
    story.execute("cut 2 1; cut 3 1; propose 1 d; copy 1 2; deliver; propose 1 e; deliver; unstash; deliver")
    story.expect(story.log("2")[-2:] == ["5/1", "6/1"], f"node 2 has {story.log('2')}")
    return story


def _old_ack() -> Story:
    """Deliver an ack of term 1 to the same leader in term 2, then acks for entries that it does not have."""
    story = Story("cluster 1 2 3 timeouts 150 300 300; start; run 200")
    story.execute("hold 1; cut 1 2; propose 1 a b; deliver 1 3; stash 3 1")
    story.execute("crash 1; restart 1; mend; island 3; run 160; propose 1 c; run 50")
    story.execute("hold 2; propose 1 d; mend; read 1; drop 1 3; unstash; deliver 3 1")
    story.expect(story.matched("1", "3") == 0, "an ack of term 1 moved match_index in term 2")
    round_ = story.group.node("1").read_round()
    story.execute("time 40; drop", f"forge 3 1 ack term=1 at=3/1 round={round_}", "deliver 3 1")
    story.expect(not story.group.node("1").read_confirmed(round_), "an ack of term 1 confirmed a read")
    story.execute("forge 3 1 ack term=2 at=3/1 round=1; forge 3 1 ack term=2 at=9/2 round=1; deliver 3 1")
    story.expect(story.matched("1", "3") == 0, "an ack of a foreign entry moved match_index")
    story.execute("release 2; run 100")
    story.expect(story.log("3") == story.log("1"), "node 3 is not put right")
    return story


def _figure_8() -> Story:
    """Replicate entry 2 of term 2 to three of five disks while node 1 leads term 4. It must not commit."""
    story = Story(
        "cluster 1 2 3 4 5 timeouts 150 300 300 300 160 config message_bytes_max=1",
        "disk 1 term=3 log=1,2; disk 2 term=3 log=1,2; disk 3 term=3 log=1; disk 4 term=3 log=1",
        "disk 5 term=3 log=1,3; start; hold 2; island 5; time 150",
        "deliver 1 *; deliver * 1; deliver 1 *; write 2; deliver * 1; deliver 1 2; deliver 1 3 1",
        "deliver 3 1; deliver 1 3; deliver 3 1; drop; cut 1 4; time 40; deliver 1 2; deliver 2 1; drop",
    )
    matched = [story.matched("1", peer) for peer in ("1", "2", "3")]
    story.expect(min(matched) >= 2, f"test setup failed: {matched}")
    commit = story.group.node("1").commit_index
    story.expect(commit == 0, f"entry {commit} of an older term is committed by counting")
    # The reason: node 5 can still be elected, and replaces entry 2 everywhere.
    story.execute("crash 1; crash 2; mend; run 600")
    story.expect(story.log("3")[:2] == ["1/1", "2/3"], f"node 3 has {story.log('3')}")
    return story


def _duplicate_vote() -> Story:
    """Check that a tripled vote, a non-voter's vote and a vote of an older term form no quorum."""
    story = Story(
        "cluster 1 2 3 4 5 timeouts 150 300 300 300 300; start 1 2 3; hold 3; time 150",
        "deliver 1 2; deliver 1 3; deliver 2 1; deliver 3 1; deliver 1 *; copy 2 1; copy 2 1; deliver",
        "unstash; deliver; forge 9 1 vote term=1; forge 4 1 vote term=0; deliver",
    )
    story.expect(not story.leaders(), "two voters of five made a leader")
    story.execute("release 3; deliver")
    story.expect(story.leaders() == ["1"], "the third vote does not decide it")
    return story


def _old_vote() -> Story:
    """Deliver a vote for term 1 to a candidate of term 2, then another vote after it has stepped down."""
    story = Story(
        "cluster 1 2 3 timeouts 150 300 300; start 1 2; time 150; deliver 1 2; deliver 2 1; deliver 1 2",
        "stash 2 1; time 150; deliver 1 2; deliver 2 1; drop 1 2; unstash; deliver 2 1",
    )
    story.expect(story.group.node("1").term == 2, "test setup failed")
    story.expect(not story.leaders(), "a vote of term 1 elected a leader of term 2")
    story.execute("forge 2 1 append term=3 at=0/0 round=1; deliver; forge 3 1 vote term=2; deliver")
    story.expect(not story.leaders(), "a vote made a leader of a node that had stepped down")
    return story


def _two_candidates() -> Story:
    """Let two candidates ask for a vote in one term, the first of them twice."""
    story = Story("cluster 1 2 3 timeouts 300 300 300; start 3")
    story.execute(
        "forge 1 3 vote? term=1 at=0/0; forge 2 3 vote? term=1 at=0/0; forge 1 3 vote? term=1 at=0/0"
    )
    story.execute("deliver * 3")
    granted = [str(packet.to) for packet in story.group.packets if getattr(packet.message, "granted", False)]
    story.expect(granted == ["1", "1"], f"votes of term 1 went to {granted}")
    return story


def _commit_monotone() -> Story:
    """Send appends whose commit index is beyond what they verify, and old ones with a lower commit index."""
    story = Story("cluster 1 2 3 timeouts 150 300 300; disk 2 term=1 log=1,1,1; disk 1 term=2 log=1,2")
    story.execute("disk 3 term=2 log=1,2; start 2")
    node = story.group.node("2")
    story.execute("forge 1 2 append term=2 at=1/1 commit=3 round=1; deliver")
    story.expect(node.commit_index == 1, f"committed {node.commit_index}, verified 1")
    story.execute("forge 1 2 append term=2 at=0/0 commit=0 round=2; deliver")
    story.expect(node.commit_index == 1, f"commit_index went back to {node.commit_index}")
    story.execute("forge 1 2 append term=2 at=1/1 entries=2/2:old2 commit=9 round=3; deliver")
    story.expect(node.commit_index == 2, f"committed {node.commit_index}, verified 2")
    story.expect(node.last_index == 2, "the foreign tail is still there")
    return story


def _empty_append() -> Story:
    """Let node 2 answer heartbeats that follow an entry which it has in memory but not on disk."""
    story = Story(
        "cluster 1 2 3 timeouts 150 300 300; start; run 200; island 3; hold 2; propose 1 a; deliver"
    )
    story.execute("run 200")
    story.expect(story.matched("1", "2") == 1, "an empty append acknowledged what is not durable")
    story.expect(story.group.node("1").commit_index == 1, "committed with one durable copy")
    story.expect(story.group.node("1").lease_valid(story.group.now_us), "its slow disk cost the lease")
    story.execute("crash 2; restart 2; mend; run 100")
    story.expect(story.group.node("1").commit_index == 2, "written at last, not committed")
    return story


def _empty_replica() -> Story:
    """Give the empty node 3 the shortest timeout. It must not be elected, even with only one other node
    up."""
    story = Story(
        "cluster 1 2 3 timeouts 300 300 150; disk 1 term=2 log=1,1,2; disk 2 term=2 log=1,1,2; start; run 400"
    )
    story.expect(story.leaders() == ["1"], f"leaders: {story.leaders()}")
    story.expect(story.log("3")[:3] == ["1/1", "2/1", "3/2"], f"node 3 has {story.log('3')}")
    story = Story("cluster 1 2 3 timeouts 300 300 150; disk 1 term=2 log=1,1,2; disk 2 term=2 log=1,1,2")
    story.execute("start 1 3; run 1000")
    story.expect(story.leaders() == ["1"], f"leaders: {story.leaders()}")
    story.expect(story.log("1")[:3] == ["1/1", "2/1", "3/2"], f"node 1 has {story.log('1')}")
    return story


def scenario_01_vote_then_crash() -> list[str]:
    return as_scenario(_vote_then_crash)() + as_scenario(_vote_survives)()


def scenario_11_late_append() -> list[str]:
    return as_scenario(_late_append)()


def scenario_12_old_ack() -> list[str]:
    return as_scenario(_old_ack)()


def scenario_13_figure_8() -> list[str]:
    return as_scenario(_figure_8)()


def scenario_14_votes() -> list[str]:
    return as_scenario(_duplicate_vote)() + as_scenario(_old_vote)() + as_scenario(_two_candidates)()


def scenario_15_commit_monotone() -> list[str]:
    return as_scenario(_commit_monotone)()


def scenario_31_empty_append() -> list[str]:
    return as_scenario(_empty_append)()


def scenario_32_empty_replica() -> list[str]:
    return as_scenario(_empty_replica)()


REGRESSIONS = (
    Regression(
        1,
        "vote-then-crash",
        "A node votes once a term, also across a power cut.",
        scenario_01_vote_then_crash,
    ),
    Regression(
        11, "late-append", "Old and empty appends that arrive late truncate nothing.", scenario_11_late_append
    ),
    Regression(12, "old-ack", "Acks of another term or another log move nothing.", scenario_12_old_ack),
    Regression(13, "figure-8", "An older term's entry is not committed by counting.", scenario_13_figure_8),
    Regression(
        14, "dup-vote", "No leader without a quorum of distinct votes of its term.", scenario_14_votes
    ),
    Regression(
        15,
        "commit-monotone",
        "commit_index never goes back, nor past what was verified.",
        scenario_15_commit_monotone,
    ),
    Regression(
        31,
        "ack-before-durable",
        "An empty append acknowledges only what is durable.",
        scenario_31_empty_append,
    ),
    Regression(
        32,
        "empty-replica",
        "A node without the data never leads those that have it.",
        scenario_32_empty_replica,
    ),
)
