"""Mutants of WAIT."""

from tests.mutants import Mutant

SIM = "tests/sim/test_wait.py::"
RANDOM = SIM + "test_no_counted_replica_is_stale_under_all_faults[0]"
APPLIED = "cluster/node/applied_indexes.py"
COUNTING = "cluster/node/clients/replica_offsets.py"
LAGGING = SIM + "test_wait_and_role_cover_the_writes_that_the_native_path_has_acknowledged"
MUTANTS = (
    Mutant(
        why="a missing refresh: a client's command sees the commit index of the last tick",
        file="cluster/front/session/session.py",
        old="            fetch_progress()\n",
        new="            pass\n",
        test=LAGGING,
    ),
    Mutant(
        why="ROLE omits acknowledged writes that the node has not applied yet",
        file=COUNTING,
        old="offset=self._committed_offset(raft.commit_index),",
        new="offset=stream.offset,",
        test=LAGGING,
    ),
    Mutant(
        why="WAIT counts replicas that have only logged the write",
        file=COUNTING,
        old="        if is_about_disks:\n",
        new="        if True:\n",
        test=RANDOM,
    ),
    Mutant(
        why="a replica reports an entry that it has fed to its engine, before the engine has applied it",
        file=APPLIED,
        old="if replica.applied_offset >= replica.stream.offset_at(request.index):",
        new="if True:",
        test=RANDOM,
    ),
    Mutant(
        why="a replica reports an entry whose commit it has not learned",
        file=APPLIED,
        old=" or replica.stream.index < request.index:",
        new=":",
        test=SIM + "test_replica_that_has_not_learned_the_commit_is_not_counted",
    ),
    Mutant(
        why="a journal-only member makes up for a stale replica",
        file=COUNTING,
        old="if held == len(self._applied.replicas()):",
        new="if True:",
        test=SIM + "test_journal_only_member_counts_only_after_the_replica",
    ),
)
