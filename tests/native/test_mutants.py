"""Breaks one rule of the core after another, and shows that the tests of this folder notice."""

from pathlib import Path

import pytest

from azimuth.cluster import native
from tests.native.rebuild import run_built

MUTANTS = {
    "a reply leaves before it is committed": (
        "front.c",
        "reply->offset > front->uncommitted.committed || ",
        "",
    ),
    "a reply leaves without a lease": ("front.c", "!(leased || replies->left < front->proven)", "false"),
    "a read leaves without a lease": ("front.c", "reply->key != 0 && leased &&", "reply->key != 0 &&"),
    "a read shows what is not committed": (
        "front.c",
        "&& uncommitted_is_clean(&front->uncommitted, reply->key)",
        "",
    ),
    "a read does not wait for the effects before it": (
        "front.c",
        "if (reply->offset > front->uncommitted.tapped)",
        "if (false)",
    ),
    "a read overtakes what its client has asked before": (
        "front.c",
        "client->inflight == 0 && spec->flags",
        "spec->flags",
    ),
    "Python answers before its turn": (
        "front.c",
        "client->inflight == 0 ? HANDED_OFF : LEAVING",
        "HANDED_OFF",
    ),
    "a slot of others is served": (
        "front.c",
        "return slot >= 0 && front->slots",
        "return slot >= 0 || front->slots",
    ),
    "a lost write is called a read": ("front.c", "reply->writes ? in_doubt : try_again", "try_again"),
}
LOG_MUTANTS = {
    "too few commit an entry": ("log.c", "reached[(count - 1) / 2]", "reached[count - 1]"),
    "an entry is acknowledged before it is durable": (
        "log.c",
        "{log->term, true, log->stable,",
        "{log->term, true, log->last,",
    ),
    "a follower lacks entries": ("log.c", "append->prev_index != last ||", ""),
    "entries of another term are taken": ("log.c", "entry.term != log->term ||", ""),
    "a reply leaves while its entry is under way": (
        "thread.c",
        "    if (log->committed_offset > thread->front.uncommitted.committed)\n"
        "            thread->front.uncommitted.committed = log->committed_offset;",
        "thread->front.uncommitted.committed = log->proposed;",
    ),
    "a lease lasts too long": ("log.c", "+ log->lease_us;", "+ 100 * log->lease_us;"),
    "a record is not bound to its place": (
        "encrypt.c",
        "memcpy(nonce, record + 16, 4);",
        "memset(nonce, 0, 4);",
    ),
    "two records have one nonce": ("calls.py", "secrets.randbits(8 * lib.ENCRYPTION_SALT_BYTES)", "0"),
    "two batches have one salt": ("encrypt.c", "    encryptor->salt++;\n", ""),
}


@pytest.mark.nightly
@pytest.mark.timeout(1_000)
@pytest.mark.skipif(native.core is None, reason="the native path is not built")
@pytest.mark.parametrize("name", MUTANTS)
def test_a_broken_rule_is_noticed(name: str, tmp_path: Path) -> None:
    done = run_built(tmp_path, "tests/native", changed=MUTANTS[name])
    assert done.returncode == 1, f"no test noticed: {name}\n{done.stdout[-2_000:]}"


@pytest.mark.nightly
@pytest.mark.timeout(1_000)
@pytest.mark.skipif(native.core is None, reason="the native path is not built")
@pytest.mark.parametrize("name", LOG_MUTANTS)
def test_a_broken_rule_of_the_log_is_noticed(name: str, tmp_path: Path) -> None:
    done = run_built(
        tmp_path, "tests/native/test_log_bytes.py", "tests/native/test_encrypt.py", changed=LOG_MUTANTS[name]
    )
    assert done.returncode == 1, f"no test noticed: {name}\n{done.stdout[-2_000:]}"


@pytest.mark.e2e
@pytest.mark.skipif(native.core is None, reason="the native path is not built")
def test_a_power_cut_notices_a_disk_thread_that_does_not_sync(tmp_path: Path) -> None:
    test = "tests/live/faults/test_shim.py::test_power_cut_of_all_nodes_loses_no_acknowledged_write"
    changed = "disk.c", "disk->position, true)", "disk->position, false)"
    done = run_built(tmp_path, test, "-m", "e2e", changed=changed)
    assert done.returncode == 1 and "sectors lost" in done.stdout, done.stdout[-2_000:]
