"""Bugs in the loop of the data thread and the disk thread, which only a simulator that runs that loop can
find."""

from tests.mutants import DATA_LOOP_TESTS, Mutant

THREAD, DISK = "cluster/native/c/thread.c", "cluster/native/c/disk.c"
SYNC_TEST = DATA_LOOP_TESTS + "test_batch_counts_as_durable_only_after_its_sync"
POP_TEST = DATA_LOOP_TESTS + "test_no_element_is_popped_for_a_client_that_has_disconnected"

MUTANTS = (
    Mutant(
        why="the log is written without RWF_DSYNC",
        file="cluster/native/c/system.c",
        old="position, WRITE_DSYNC);",
        new="position, 0);",
        test=SYNC_TEST,
    ),
    Mutant(
        why="a batch is reported as written before its sync",
        file=DISK,
        old="    return write_whole(disk->file, batch, size, disk->position, true);",
        new="    __atomic_store_n(&disk->state, BATCH_IS_WRITTEN, __ATOMIC_RELEASE);\n"
        "    signal_event(disk->signals_done);\n"
        "    return write_whole(disk->file, batch, size, disk->position, true);",
        test=SYNC_TEST,
    ),
    Mutant(
        why="the data of a stream reach its neighbour",
        file="cluster/native/c/multiplex.c",
        old="stream == NULL || on_data(stream, payload, size);",
        new="stream == NULL || on_data(multiplexer->streams[(uint32_t)id & ~1u] ?: stream, payload, size);",
        test=DATA_LOOP_TESTS + "test_each_stream_of_a_multiplexed_connection_gets_its_own_replies",
    ),
    Mutant(
        why="a command is sent before Python has closed the lane of a blocked client",
        file=THREAD,
        old="if (thread->hangups == thread->hangups_reported) {",
        new="if (true) {",
        test=POP_TEST,
    ),
    Mutant(
        why="a command is sent before the lane of a blocked client is closed",
        file=THREAD,
        old="    thread_free_lanes(thread); /* first, so that no command pushes an element to a client "
        "that has disconnected */\n    if (thread->hangups == thread->hangups_reported) {\n"
        "        for (Lane *lane; (lane = front_flush(&thread->front, now)) != NULL;)\n"
        "            write_lane(thread, lane);\n",
        new="    if (thread->hangups == thread->hangups_reported) {\n"
        "        for (Lane *lane; (lane = front_flush(&thread->front, now)) != NULL;)\n"
        "            write_lane(thread, lane);\n        thread_free_lanes(thread);\n",
        test=POP_TEST,
    ),
    Mutant(
        why="followers take a former leader's gossip for a heartbeat, and never elect another",
        file=THREAD,
        old="log_receive(log, peer, now_us());",
        new="log_receive(log, peer, log->received_us = now_us());",
        test=DATA_LOOP_TESTS + "test_leader_is_elected_after_all_followers_have_hung",
    ),
    Mutant(
        why="a callback of file work sees an old log",
        file="cluster/node/host.py",
        old="self.files.run(work, partial(self.host.run_callback, on_done))",
        new="self.files.run(work, on_done)",
        test=DATA_LOOP_TESTS + "test_callbacks_of_file_work_see_the_progress_of_the_data_thread",
    ),
    Mutant(
        why="only the first key of an effect counts as uncommitted",
        file="cluster/native/c/effects.c",
        old="uncommitted_add(changes, key_hash(",
        new="if (place == ranges[i].first) uncommitted_add(changes, key_hash(",
        test=DATA_LOOP_TESTS + "test_read_shows_no_key_of_an_uncommitted_command",
    ),
)
