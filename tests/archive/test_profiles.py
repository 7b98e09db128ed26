"""The history of a cluster's users and settings in its log archive."""

from azimuth.cluster.archive.catalog import Catalog
from azimuth.cluster.archive.plan import plan_restore
from azimuth.cluster.archive.profiles import KEPT_MS, REWRITE_MS, read_profiles
from tests.archive.support import CLUSTER, ShardLog, keys_of

DAY_S = REWRITE_MS // 1000


def profile_at(log, time_ms):
    plan = plan_restore(Catalog(log.store, CLUSTER.cluster_id), time_ms)
    (profile,) = read_profiles(log.store, CLUSTER.cluster_id, plan, log.keys)
    return profile


def stored(log):
    return log.store.names("archive.c1/profiles/")


def test_each_time_has_its_profile_also_between_two_flushes():
    log = ShardLog(keys=keys_of(1))
    log.writer.update_profile(b"no users", 500)
    log.second(1)
    log.writer.update_profile(b"one user", 1500)
    log.mark(2000)
    log.writer.update_profile(b"two users", 2500)
    log.second(3)
    assert [profile_at(log, it) for it in (1000, 2000, 3000)] == [b"no users", b"one user", b"two users"]
    assert not any(b"user" in log.store.read(name) for name in stored(log))


def test_new_writer_dates_an_unarchived_change_to_the_end_of_the_archive():
    log = ShardLog()
    log.writer.update_profile(b"no users", 0)
    log.second(1)
    for second in (2, 3):
        log.writer = log.new_writer()
        log.writer.update_profile(b"one user", 9000)  # the time at which its node has started
        log.writer.resume()
        log.second(second)
    assert [profile_at(log, it) for it in (1000, 2000)] == [b"no users", b"one user"]
    assert len(stored(log)) == 2


def test_time_before_the_first_profile_gets_that_profile():
    log = ShardLog()
    log.second(1)
    log.second(2)
    log.writer.update_profile(b"one user", 2500)
    log.second(3)
    assert profile_at(log, 1000) == b"one user"


def test_profile_is_stored_again_each_day_and_old_ones_expire():
    log = ShardLog()
    log.writer.update_profile(b"one user", 0)
    for day in range(60):
        log.second(day * DAY_S + 1)
        log.second(day * DAY_S + 2)
    times = sorted(int(name.rpartition("-")[2]) for name in stored(log))
    assert times[-1] > 59 * REWRITE_MS
    assert times[0] < 59 * REWRITE_MS + 1000 - KEPT_MS <= times[1]
