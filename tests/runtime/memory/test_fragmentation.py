"""The limits that follow from measurements of an engine's heap."""

from azimuth.cluster.node.shard_memory import ShardMemory
from azimuth.cluster.runtime.memory.fragmentation import FragmentationLimit
from azimuth.cluster.runtime.memory.node import MB

HEAP_MB_MAX = 1350  # for a `maxmemory` of 1,000 MB; the soft limit is 1,215 MB


def limits_after(*measurements: tuple[int, int]) -> tuple[int | None, int]:
    """Return the lasting limit and that until the next measurement, after (heap, data) pairs. All are MB."""
    limit = FragmentationLimit()
    for heap, data in measurements:
        limit.update(heap_bytes=heap * MB, data_bytes=data * MB, heap_bytes_max=HEAP_MB_MAX * MB)
    return limit.data_bytes_max and limit.data_bytes_max // MB, limit.next_bytes_max // MB


def test_compact_heap_does_not_limit_the_data() -> None:
    for data in range(0, 1001, 100):
        lasting, until_next = limits_after((data * 11 // 10, data))
        assert lasting is None and until_next > 1000


def test_data_may_grow_only_by_what_fits_without_reusing_free_blocks() -> None:
    for heap in range(300, HEAP_MB_MAX, 10):
        assert 0 < limits_after((heap, 250))[1] - 250 < HEAP_MB_MAX - heap


def test_limit_falls_while_the_heap_grows_and_stays_when_it_stops() -> None:
    first, second = (1230, 400), (1260, 350)
    assert limits_after(first)[0] == 355
    assert limits_after(first, second)[0] == limits_after(first, second, (1260, 200))[0] == 262


def test_limit_ends_when_the_heap_shrinks_or_half_of_the_data_are_deleted() -> None:
    assert limits_after((1230, 400), (1200, 390))[0] is None
    assert limits_after((1230, 400), (1230, 150))[0] is None
    assert limits_after((1230, 400), (1230, 150), (1230, 900))[0] is None
    assert limits_after((1230, 400), (1230, 150), (1240, 600))[0] == 550


def test_limit_ends_after_a_while_unless_the_heap_is_near_its_hard_limit() -> None:
    assert limits_after(*[(1230, 400)] * 50)[0] == 355
    assert limits_after(*[(1230, 400)] * 200)[0] is None
    assert limits_after(*[(1290, 400)] * 200)[0] == 200


def test_data_above_the_budget_are_not_taken_for_fragmentation() -> None:
    assert limits_after(*((data * 11 // 10, data) for data in range(1000, 2000, 50)))[0] is None


def test_explicit_maxmemory_is_lowered_only_for_a_fragmented_heap() -> None:
    def limits(heap, data):
        limit = FragmentationLimit()
        limit.update(
            heap_bytes=heap * MB, data_bytes=data * MB, heap_bytes_max=HEAP_MB_MAX * MB, is_explicit=True
        )
        return limit.data_bytes_max and limit.data_bytes_max // MB, limit.next_bytes_max

    assert {limits(data * 11 // 10, data) for data in range(100, 2000, 50)} == {(None, None)}
    assert limits(1230, 400)[0] == 355
    assert limits(1700, 1300)[0] == 650


def test_report_has_a_second_number_only_while_the_heap_is_fragmented() -> None:
    sender, receiver = ShardMemory(), ShardMemory()
    sender.report(1000)
    for size, report in ((400, b"1000 400"), (None, b"1000")):
        sender.report_fragmentation(size)
        assert sender.for_gossip() == report
        receiver.on_gossip("a", report)
        assert receiver.smallest_reported(["a"]) == (1000, "a")
        assert receiver.most_fragmented(["a"]) == (size and (size, "a"))


def test_unchanged_limit_is_sent_again_only_while_the_heap_is_fragmented():
    memory, sent = ShardMemory(), []
    memory.on_own_changed.add(lambda: sent.append(memory.for_gossip()))
    for size in (1000, 1000, 900):
        memory.report(size)
    memory.report_fragmentation(500)
    memory.report(900)
    assert sent == [b"1000", b"900", b"900 500", b"900 500"]
