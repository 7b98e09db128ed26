"""Bugs in the C extension's log replication and WAL writing."""

from tests.mutants import Mutant

LOG, ENCRYPT = "cluster/native/c/log.c", "cluster/native/c/encrypt.c"
LOG_TESTS, ENCRYPT_TESTS = "tests/native/test_log_bytes.py::", "tests/native/test_encrypt.py::"
CONTACT_TESTS = "tests/native/test_leader_contact.py::"
COMMIT_TEST = LOG_TESTS + "test_commit_needs_a_majority_of_disks"
UNSUPPORTED_TEST = LOG_TESTS + "test_unsupported_input_is_returned_to_python_unchanged"
READABLE_TEST = (
    ENCRYPT_TESTS + "test_natively_encrypted_records_hide_their_payload_and_are_readable_by_python"
)

MUTANTS = (
    Mutant(
        why="any message from a former leader makes a follower refuse votes",
        file="cluster/native/c/thread.c",
        old="log_receive(log, peer, now_us());",
        new="log_receive(log, peer, log->received_us = now_us());",
        test=CONTACT_TESTS + "test_only_an_accepted_append_is_contact_with_the_leader",
    ),
    Mutant(
        why="a leader whose event loop is blocked keeps its leadership",
        file=LOG,
        old="now_us > log->fetched_us + log->unfetched_us_max",
        new="false",
        test=CONTACT_TESTS + "test_leader_sends_heartbeats_only_while_python_runs",
    ),
    Mutant(
        why="a minority commits an entry",
        file=LOG,
        old="reached[(count - 1) / 2]",
        new="reached[count - 1]",
        test=COMMIT_TEST,
    ),
    Mutant(
        why="the leader counts itself for an entry that it has not synced",
        file=LOG,
        old="{(int64_t)log->stable}",
        new="{(int64_t)log->last}",
        test=LOG_TESTS + "test_followers_commit_without_the_leaders_disk_and_python_gets_each_entry_once",
    ),
    Mutant(
        why="an entry is acknowledged before it is durable",
        file=LOG,
        old="{log->term, true, log->stable,",
        new="{log->term, true, log->last,",
        test=LOG_TESTS + "test_entries_are_recorded_then_acknowledged",
    ),
    Mutant(
        why="a follower accepts a heartbeat for entries that it lacks",
        file=LOG,
        old="append->prev_index != last ||",
        new="",
        test=UNSUPPORTED_TEST,
    ),
    Mutant(
        why="a follower accepts entries of another term",
        file=LOG,
        old="entry.term != log->term ||",
        new="",
        test=UNSUPPORTED_TEST,
    ),
    Mutant(
        why="the gate treats proposed effects as committed",
        file="cluster/native/c/thread.c",
        old="    if (log->committed_offset > thread->front.uncommitted.committed)\n"
        "            thread->front.uncommitted.committed = log->committed_offset;",
        new="thread->front.uncommitted.committed = log->proposed;",
        test=COMMIT_TEST,
    ),
    Mutant(
        why="a lease lasts too long",
        file=LOG,
        old="+ log->lease_us;",
        new="+ 100 * log->lease_us;",
        test=COMMIT_TEST,
    ),
    Mutant(
        why="a message of kind 32 shifts a 32-bit mask by 32",
        file="cluster/native/c/messages.c",
        old="body.number >= 32",
        new="body.number > 32",
        test=UNSUPPORTED_TEST,
    ),
    Mutant(
        why="an encrypted record is not bound to its position",
        file=ENCRYPT,
        old="memcpy(nonce, record + 16, 4);",
        new="memset(nonce, 0, 4);",
        test=READABLE_TEST,
    ),
    Mutant(
        why="the salt repeats after a new handoff",
        file="cluster/native/calls.py",
        old="random_bits(8 * lib.ENCRYPTION_SALT_BYTES)",
        new="0",
        test=READABLE_TEST,
    ),
    Mutant(
        why="two batches have the same salt",
        file=ENCRYPT,
        old="    encryptor->salt++;\n",
        new="",
        test=ENCRYPT_TESTS + "test_disk_thread_writes_no_plaintext_to_an_encrypted_log",
    ),
    Mutant(
        why="the disk thread does not sync",
        file="cluster/native/c/disk.c",
        old="disk->position, true)",
        new="disk->position, false)",
        test="tests/live/faults/test_shim.py::test_power_cut_of_all_nodes_loses_no_acknowledged_write",
    ),
)
