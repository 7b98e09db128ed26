"""Mutants of a node's start: data of a newer release, a log that was set aside, and a host that boots."""

from tests.mutants import Mutant, regression

DIRECTORY = "cluster/node/data_directory/startup.py"
SET_ASIDE = "cluster/node/data_directory/set_aside_log.py"
START = "tests/runtime/storage/test_data_directory.py::"
NEWER = START + "test_newer_data_stop_the_node_and_stay_unchanged"

MUTANTS = (
    Mutant(
        why="a node that has set its corrupt log aside votes at once",
        file=DIRECTORY,
        old="            mark(files, RECOVERING_NAME)\n            if files.exists(BAD_NAME):",
        new="            if files.exists(BAD_NAME):",
        test=regression(47),
    ),
    Mutant(
        why="a node without a log votes at once",
        file=DIRECTORY,
        old="        mark(files, RECOVERING_NAME)\n        if files.exists(FORMED_NAME):",
        new="        if files.exists(FORMED_NAME):",
        test=regression(47),
    ),
    Mutant(
        why="the marker `recovering` is created only after the new log, so a power cut can come between",
        file=DIRECTORY,
        old="        self._note_missing_log()\n        wal = self._open_log()\n",
        new="        had_log, wal = has_log(files), self._open_log()\n"
        "        if not had_log:\n"
        "            mark(files, RECOVERING_NAME)\n",
        test=regression(47),
    ),
    Mutant(
        why="appends are acknowledged before their sync",
        file="cluster/wal/group_commit.py",
        old="        written = self.writer.write(",
        new="        for append in group:\n"
        "            self._call_on_loop(append.on_durable)\n"
        "            append.on_durable = lambda: None\n"
        "        written = self.writer.write(",
        test=regression(47),
    ),
    Mutant(
        why="a record of an unknown kind is skipped",
        file="cluster/wal/format.py",
        old="    if not is_known:",
        new="    if is_known is False:",
        test=NEWER,
    ),
    Mutant(
        why="a newer log that breaks a rule of this release is set aside",
        file=DIRECTORY,
        old="        check_log(files, WAL_NAME, self._identity, self._keys)\n",
        new="",
        test=NEWER,
    ),
    Mutant(
        why="a newer snapshot is quarantined",
        file="cluster/node/data_directory/newer_data.py",
        old='raise NewerFormat(f"{SNAPSHOTS_NAME}/{name}: {error.finding}") from None',
        new="continue",
        test=NEWER,
    ),
    Mutant(
        why="a log is taken back although its replacement holds a later vote, term or entry",
        file=SET_ASIDE,
        old="if replacement is not None and _is_used(replacement):",
        new="if False:",
        test=START + "test_log_is_not_taken_back_once_an_older_release_has_used_its_replacement",
    ),
    Mutant(
        why="an outdated log is taken back after its replacement was lost",
        file=DIRECTORY,
        old="    wal.before_append = before_append",
        new="    pass",
        test=START + "test_loss_of_a_used_replacement_does_not_bring_the_log_back",
    ),
    Mutant(
        why="the marker of a later disk loss is taken for that of the log that was set aside",
        file=SET_ASIDE,
        old="return files.modified_us(RECOVERING_NAME) <=",
        new="return 0 <=",
        test=START + "test_log_is_not_taken_back_after_a_later_log_was_lost",
    ),
    Mutant(
        why="a log is taken back although the node has acknowledged a later snapshot",
        file=SET_ASIDE,
        old=" and positions.holds(end)",
        new="",
        test=START + "test_log_is_not_taken_back_behind_a_snapshot_from_a_leader",
    ),
    Mutant(
        why="a node votes with a log with which it had not finished recovering",
        file=SET_ASIDE,
        old="    if found.has_voted:",
        new="    if True:",
        test=START + "test_node_that_had_not_finished_an_earlier_recovery_still_recovers",
    ),
    Mutant(
        why="an empty log overwrites the only copy in wal.bad",
        file=DIRECTORY,
        old="        if set_aside_log.may_be_current(files):\n            # The earlier",
        new="        if False:\n            # The earlier",
        test=START + "test_damaged_replacement_does_not_overwrite_the_only_copy",
    ),
    Mutant(
        why="a loss is accepted while a node has a log that was set aside",
        file="cluster/operations/bootstrap.py",
        old="if advice := _describe_set_aside_logs(shard, answers):",
        new='if advice := "":',
        test="tests/control/local/test_lost_shard.py",
    ),
    Mutant(
        why="a node is not restarted after a system call has failed while its host boots",
        file="cluster/runtime/startup.py",
        old="isinstance(cause, (OSError, EngineError))",
        new="isinstance(cause, EngineError)",
        test="tests/runtime/test_boot_conditions.py",
    ),
)
