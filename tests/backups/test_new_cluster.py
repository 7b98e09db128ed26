"""A restore that makes a new cluster does not delete it once a client has written to it."""

import pytest

from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.restore import run
from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.backups.real_clusters import KEYS, port_of
from tests.support.importing import import_file
from tests.support.running_cluster import RunningCluster

pytestmark = pytest.mark.e2e
nightly = pytest.mark.nightly


@pytest.fixture
def new():
    with TemporaryClusters() as temporary:
        cluster = RunningCluster(temporary.launcher())
        yield cluster
        cluster.close()


def import_into(cluster, source):
    options = UpOptions(shards=1, port=int(port_of(1)))
    return import_file(source.directory / "dump.rdb", cluster.launcher, options, no_report)


@pytest.mark.parametrize("writes", [True, pytest.param(False, marks=nightly)])
@pytest.mark.parametrize("seeded", [True, pytest.param(False, marks=nightly)])
def test_interrupted_restore_keeps_the_cluster_only_if_a_client_wrote(
    writes, seeded, new, foreign, monkeypatch
):
    def write_and_interrupt(*arguments):
        if writes:
            new.try_until_acked(new.client(), "SET", "key:1", "of the client")
        raise KeyboardInterrupt

    monkeypatch.setattr(run, "can_seed", lambda launcher: seeded)
    monkeypatch.setattr(run, "_finish", write_and_interrupt)
    with pytest.raises(KeyboardInterrupt) as caught:
        import_into(new, foreign)
    assert new.launcher.exists() == writes
    if writes:
        assert "stopped but not deleted" in caught.value.__notes__[0]
        new.again()
        assert new.client().get("key:1") == "of the client"
        assert "has not finished" in new.overview()["replication"]["incomplete_data"]


@nightly
@pytest.mark.parametrize("fault", ["pause", "kill"])
def test_interrupted_restore_keeps_a_write_although_no_node_answers(fault, new, foreign, monkeypatch):
    def write_and_interrupt(*arguments):
        new.try_until_acked(new.client(), "SET", "key:1", "of the client")
        getattr(new.launcher, fault)(new.launcher.node_ids())
        raise KeyboardInterrupt

    monkeypatch.setattr(run, "can_seed", lambda launcher: True)
    monkeypatch.setattr(run, "_finish", write_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        import_into(new, foreign)
    new.again()
    assert new.client().get("key:1") == "of the client"


@nightly
def test_restore_succeeds_if_a_client_writes_as_soon_as_the_cluster_serves(new, foreign, monkeypatch):
    up, library = run.up, "#!lua name=mylib\nredis.register_function('one', function() return 2 end)"

    def start_and_write(*arguments, **options):
        up(*arguments, **options)
        new.try_until_acked(new.client(), "SET", "mine", "1")
        new.try_until_acked(new.client(), "FUNCTION LOAD", "REPLACE", library)

    monkeypatch.setattr(run, "up", start_and_write)
    assert import_into(new, foreign).keys == KEYS
    assert (new.client().get("mine"), new.client().fcall("one", 1, "mine")) == ("1", 2)
