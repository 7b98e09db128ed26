"""The chart's Jobs, against a fake cluster that fails a test if a volume in use is deleted or reused."""

import copy
import hashlib
import random
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from azimuth.cluster.access.acl import Access
from azimuth.cluster.control import certificates
from azimuth.cluster.control.kubernetes import hooks
from azimuth.cluster.control.kubernetes.api import secret_data, secret_files
from azimuth.cluster.control.kubernetes.hooks import renew_certificates
from azimuth.cluster.control.kubernetes.waiting import JobWaiter
from azimuth.cluster.errors import AzimuthError, ConfigError
from tests.control.kubernetes.fakes import FakeKubernetes, Killed, make_release
from tests.support.certificates import names_in
from tests.support.seeds import seeds

pytestmark = pytest.mark.nightly


@pytest.fixture
def kubernetes(monkeypatch: pytest.MonkeyPatch) -> FakeKubernetes:
    return FakeKubernetes(monkeypatch)


def files(kubernetes: FakeKubernetes, secret: str) -> dict[str, bytes]:
    return secret_files(kubernetes.get("secrets", secret))


def check_refused(kubernetes: FakeKubernetes, message: str, **values) -> None:
    before = copy.deepcopy(kubernetes.objects)
    with pytest.raises(ConfigError, match=message):
        kubernetes.helm(**values)
    assert kubernetes.objects == before


@pytest.mark.parametrize("seed", seeds(1, 12))
def test_any_interrupted_operations_are_completed_or_undone_by_the_next(kubernetes, seed) -> None:
    rng = random.Random(seed)
    kubernetes.helm(shards=rng.randint(1, 4))
    for _ in range(8):
        values = {"shards": rng.randint(1, 4), "parameters": rng.choice([{}, {"timeout": 5}, {"hz": 20}])}
        kubernetes.steps_left = rng.choice([-1, rng.randrange(8), rng.randrange(20)])
        with suppress(Killed):
            kubernetes.helm(**values)
            counts = kubernetes.config_shards().values()
            assert len(counts) == values["shards"] and sum(counts) == 16384 and max(counts) - min(counts) <= 1
            assert len(kubernetes.volumes) == 3 * len(counts)
            assert kubernetes.settings == make_release(**values).settings()


def test_shard_that_is_added_after_a_removal_gets_a_new_id(kubernetes) -> None:
    for count in (3, 2, 3):
        kubernetes.helm(shards=count)
    assert list(kubernetes.config_shards()) == ["0001", "0002", "0004"]
    assert {name[:4] for name in files(kubernetes, "db-tls")} == {
        "0001",
        "0002",
        "0004",
        "admi",
        "ca.c",
        "host",
    }


def test_upgrade_keeps_secrets_slots_and_settings_made_by_hand(kubernetes) -> None:
    kubernetes.helm(shards=2, parameters={"hz": 20})
    kubernetes.ownership = kubernetes.ownership.given(range(100), "0002")
    kubernetes.settings |= {"parameters.hz": "30", "parameters.timeout": "9"}
    before = copy.deepcopy((kubernetes.objects, kubernetes.ownership, kubernetes.settings))
    kubernetes.helm(shards=2, parameters={"hz": 20})
    assert (kubernetes.objects, kubernetes.ownership, kubernetes.settings) == before


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"plain": True}, r"plain \(from null to true\)"),
        ({"zones": 5}, r"zones \(from 3 to 5\)"),
        ({"clusterId": "other"}, "clusterId"),
        ({"persistence": {"size": "30Gi"}}, "persistence.size"),
        ({"config": {"raft": {"round_trip_ms": 20}}}, "config.raft"),
        ({"config": {"limits": {"sesions_max": 1}}}, "^config: .*sesions_max"),
        ({"parameters": {"maxmemroy": 1}}, "parameters.maxmemroy: unknown"),
        ({"allowedNetworks": ["10.0.0.0/33"]}, "10.0.0.0/33"),
    ],
)
def test_bad_values_are_refused_before_anything_changes(kubernetes, values, message) -> None:
    kubernetes.helm(shards=2)
    check_refused(kubernetes, message, **values)


def test_downgrade_is_refused_even_while_no_node_runs(kubernetes) -> None:
    kubernetes.version = "99.0.0"
    kubernetes.helm()
    check_refused(kubernetes, "downgrade: 0001-001 runs version 99.0.0")
    kubernetes.uninstall()
    check_refused(kubernetes, "downgrade: the cluster runs version 99.0.0")


def test_reinstall_needs_all_shards_and_their_volumes(kubernetes) -> None:
    kubernetes.helm(shards=2)
    kubernetes.uninstall()
    check_refused(kubernetes, "with shards=2 first", shards=1)
    kubernetes.helm(shards=2, persistence={"size": "30Gi"})
    kubernetes.uninstall()
    for claim in make_release().volume_claims(2):
        del kubernetes.objects["persistentvolumeclaims", claim]
    check_refused(kubernetes, "volumes of db-shard-2 are gone", shards=2)


@pytest.mark.parametrize("position", [2, 3])
def test_shard_whose_statefulset_was_pruned_returns_with_its_volumes_and_slots(kubernetes, position) -> None:
    kubernetes.helm(shards=1)
    kubernetes.helm(shards=3)
    before = kubernetes.config_shards(), dict(kubernetes.volumes)
    del kubernetes.objects["statefulsets", f"db-shard-{position}"]
    check_refused(kubernetes, f"db-shard-{position} does not exist: run Helm with shards=3 first", shards=2)
    kubernetes.helm(shards=3)
    assert (kubernetes.config_shards(), kubernetes.volumes) == before


def test_upgrade_after_an_accepted_loss_restores_the_first_user_and_the_settings(kubernetes) -> None:
    kubernetes.helm(parameters={"hz": 20})
    kubernetes.access, kubernetes.settings = Access(), {}
    kubernetes.helm(parameters={"hz": 20})
    assert list(kubernetes.access.users) == ["admin"] and kubernetes.settings == {"parameters.hz": "20"}


def test_only_an_installation_and_an_addition_form_shards(kubernetes, monkeypatch) -> None:
    formed = []

    def advance(admin, topology, shard, answers, *, is_requested, use_up) -> None:
        if is_requested:
            use_up()
            formed.append(shard.id)

    def rollout(api, launcher, selector, waiter, on_answers):
        return SimpleNamespace(run=lambda: (on_answers(None, {}), kubernetes.step()))

    def killed(api, launcher, selector, waiter, on_answers):
        on_answers(None, {})
        raise Killed

    monkeypatch.setattr(hooks, "advance_first_start", advance)
    monkeypatch.setattr(hooks, "Rollout", killed)
    with pytest.raises(Killed):
        kubernetes.helm(shards=2)
    monkeypatch.setattr(hooks, "Rollout", rollout)
    kubernetes.helm(shards=2)
    kubernetes.uninstall()
    kubernetes.helm(shards=2)
    assert formed == ["0001", "0002"]
    data = kubernetes.objects["configmaps", "db-cluster"]["data"]
    data["cluster.toml"] = data["cluster.toml"].replace('formed_shards = "0001 0002"', "")
    kubernetes.helm(shards=3)
    assert formed == ["0001", "0002", "0003"]


def test_shards_are_kept_and_listed_as_formed_only_once_they_have_served(kubernetes) -> None:
    kubernetes.helm(shards=2)
    kubernetes.run_job(make_release(shards=3), "prepare")
    assert 'formed_shards = "0001 0002"' in kubernetes.get("configmaps", "db-cluster")["data"]["cluster.toml"]
    assert kubernetes.get("statefulsets", "db-shard-2")["annotations"]["helm.sh/resource-policy"] == "keep"


@pytest.mark.parametrize("request_name", ["get", "delete"])
def test_suspended_job_does_not_delete_the_next_shard_at_its_position(kubernetes, request_name) -> None:
    kubernetes.helm(shards=2)
    send = getattr(kubernetes, request_name)

    def send_after_another_job(kind, *arguments):
        if kind == "statefulsets" and kubernetes.state()["deleting"]:
            setattr(kubernetes, request_name, send)
            kubernetes.helm(shards=2)
        return send(kind, *arguments)

    setattr(kubernetes, request_name, send_after_another_job)
    with pytest.raises(AzimuthError):
        kubernetes.helm(shards=1)
    assert list(kubernetes.volumes.values()).count("0003") == 3 and kubernetes.get(
        "statefulsets", "db-shard-2"
    )


def test_unknown_volumes_are_neither_used_nor_deleted(kubernetes) -> None:
    kubernetes.helm()
    kubernetes.objects["persistentvolumeclaims", "data-db-shard-2-1"] = {}
    check_refused(kubernetes, "data-db-shard-2-1 exist", shards=2)
    del kubernetes.objects["configmaps", "db-cluster"]
    check_refused(kubernetes, "data-db-shard-1-0, .* exist")


def test_job_waits_for_the_job_of_an_earlier_operation(kubernetes) -> None:
    kubernetes.objects["pods", "db-hook-old"] = {"status": {"phase": "Running"}}
    with pytest.raises(AzimuthError, match="waiting for pod db-hook-old"):
        kubernetes.helm()
    assert len(kubernetes.objects) == 1


@pytest.mark.parametrize(
    "content", ["sixteen letters ü", "sixteen letters ü\r\n", "\ufeffsixteen letters ü\n"]
)
def test_first_user_gets_the_password_of_the_secret_once(kubernetes, content) -> None:
    kubernetes.objects["secrets", "mine"] = {"data": secret_data({"pw": content.encode()})}
    auth = {"existingSecret": "mine", "passwordKey": "pw", "username": "root"}
    kubernetes.helm(auth=auth)
    del kubernetes.objects["secrets", "mine"]
    kubernetes.helm(auth=auth)
    (user,) = kubernetes.access.users.values()
    assert (user.name, user.passwords) == (
        "root",
        (hashlib.sha256("sixteen letters ü".encode()).hexdigest(),),
    )


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (None, "there is no Secret mine"),
        ({"pw": b"x" * 20}, "no key 'password', only pw"),
        ({"password": b"short"}, "16 to 128"),
        ({"password": b"\xff" * 20}, "not UTF-8"),
    ],
)
def test_unusable_password_is_refused_before_the_installation(kubernetes, data, message) -> None:
    if data is not None:
        kubernetes.objects["secrets", "mine"] = {"data": secret_data(data)}
    check_refused(kubernetes, message, auth={"existingSecret": "mine"})


def test_certificates_name_the_service_and_follow_extra_hosts(kubernetes, tmp_path: Path) -> None:
    kubernetes.helm()
    authority = files(kubernetes, "db-ca")
    kubernetes.helm(tls={"extraHosts": ["db.example.com", "192.0.2.1"]})
    (tmp_path / "crt").write_bytes(files(kubernetes, "db-tls")["0001-002.crt"])
    wanted = {"db", "db.shop.svc", "db.shop.svc.cluster.local", "localhost", "db.example.com", "192.0.2.1"}
    assert {*wanted, "db-shard-1-1.db-nodes.shop.svc.cluster.local"} < names_in(tmp_path / "crt")
    assert files(kubernetes, "db-ca") == authority and "ca.key" not in files(kubernetes, "db-tls")


def test_renewal_replaces_only_certificates_that_expire_soon(kubernetes, monkeypatch, tmp_path: Path) -> None:
    kubernetes.helm()
    before = files(kubernetes, "db-tls")
    assert renew_certificates(kubernetes, make_release(), tmp_path, JobWaiter(print, 0)) == []
    monkeypatch.setattr(certificates, "RENEW_DAYS", 400)
    assert len(renew_certificates(kubernetes, make_release(), tmp_path, JobWaiter(print, 0))) == 4
    assert dict(before.items() & files(kubernetes, "db-tls").items()).keys() == {"ca.crt", "hosts.txt"}


def test_own_secret_must_have_the_certificates_of_new_nodes(kubernetes, tmp_path: Path) -> None:
    certificates.ensure_certificates(tmp_path, make_release().new_topology("mine"))
    own = {path.name: path.read_bytes() for path in tmp_path.iterdir() if path.name != "ca.key"}
    kubernetes.objects["secrets", "own"] = {"data": secret_data(own)}
    values = {"clusterId": "mine", "tls": {"existingSecret": "own"}}
    kubernetes.helm(**values)
    needed = "0002-001.crt and 0002-001.key for 0002-001.mine.azimuth and db-shard-2-1.db-nodes"
    check_refused(kubernetes, needed, shards=2, **values)
