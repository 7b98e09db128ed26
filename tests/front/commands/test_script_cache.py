"""The script cache: its bounds, and the order of scripts and flushes."""

from azimuth.cluster.front.commands.script_cache import (
    EVALUATED_MAX,
    LOADED_MAX,
    POOL_BYTES_MAX,
    ScriptCache,
    digest_of,
)


def has(cache: ScriptCache, text: bytes) -> bool:
    return cache.find(digest_of(text)) is not None


def copy(source: ScriptCache, target: ScriptCache) -> None:
    for script in source.changes_after(0, 1 << 40)[0]:
        target.merge(script)


def test_eval_evicts_neither_loaded_scripts_nor_scripts_in_use() -> None:
    cache = ScriptCache(lambda: 0)
    cache.add(b"loaded", is_loaded=True)
    cache.add(b"loaded", is_loaded=False)
    cache.add(b"used", is_loaded=False)
    for number in range(3 * EVALUATED_MAX):
        cache.add(b"%d" % number, is_loaded=False)
        if number % 400 == 0:
            cache.mark_used(digest_of(b"used"))
    assert has(cache, b"loaded") and has(cache, b"used") and not has(cache, b"0")
    assert len(cache) == 1 + EVALUATED_MAX


def test_count_and_bytes_of_loaded_scripts_are_bounded() -> None:
    cache = ScriptCache(lambda: 0)
    for number in range(LOADED_MAX + 10):
        cache.add(b"%d" % number, is_loaded=True)
    assert len(cache) == LOADED_MAX
    for letter in b"abc":
        cache.add(bytes([letter]) * (POOL_BYTES_MAX // 2), is_loaded=True)
    assert len(cache) == 2


def test_small_budget_limits_the_bytes_of_each_pool_but_not_their_count() -> None:
    cache, budget = ScriptCache(lambda: 0, lambda: budget), 16 << 20
    for number in range(LOADED_MAX):
        cache.add(b"%d" % number, is_loaded=True)
    assert len(cache) == LOADED_MAX
    for letter in b"abcdefghijkl":
        cache.add(bytes([letter]) * (1 << 20), is_loaded=letter % 2 == 0)
    assert cache.text_bytes() == budget // 2 == sum(map(len, cache.texts()))
    cache.add(largest := bytes(budget // 2), is_loaded=True)
    assert has(cache, largest) and cache.text_bytes() == len(largest) + budget // 4


def test_peer_cannot_bring_back_an_evicted_script() -> None:
    cache, peer = ScriptCache(lambda: 0), ScriptCache(lambda: 0)
    cache.add(b"old", is_loaded=False)
    copy(cache, peer)
    for number in range(EVALUATED_MAX):
        cache.add(b"%d" % number, is_loaded=False)
    position = cache.position
    copy(peer, cache)
    assert not has(cache, b"old") and cache.position == position


def test_flush_keeps_a_script_that_was_sent_behind_it() -> None:
    cache = ScriptCache(lambda: 0)
    cache.add(b"again", is_loaded=True)
    cache.add(b"before", is_loaded=True)
    timestamp = cache.begin_flush()
    cache.add(b"again", is_loaded=True)
    cache.flush(timestamp)
    assert has(cache, b"again") and not has(cache, b"before")


def test_flush_removes_the_copy_of_a_follower_whose_clock_is_ahead() -> None:
    leader, follower = ScriptCache(lambda: 0), ScriptCache(lambda: 10**15)
    follower.add_forwarded(b"script", is_loaded=True)
    leader.add(b"script", is_loaded=True)
    leader.flush(leader.begin_flush())
    copy(follower, leader)
    follower.flush(leader.flushed)
    assert len(leader) == len(follower) == 0
