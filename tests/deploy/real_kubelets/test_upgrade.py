"""An upgrade from the previous release and an added shard, under the checks of `Application.fault`."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.deploy.real_kubelets.application import Application
from tests.deploy.real_kubelets.images import CURRENT, PREVIOUS, REPOSITORY
from tests.deploy.real_kubelets.release import Release

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(3600)]


@pytest.fixture(scope="module")
def application(release: Release, logs: Path, report: Callable[[str], None]) -> Iterator[Application]:
    """A client of the previous release. The sidecar is the current one, because that chart prints none."""
    release.helm("install", PREVIOUS)
    made = Application(release, logs, report)
    preview = json.loads(release.helm("upgrade", CURRENT, "--dry-run=client", "--output=json"))
    with made.running(preview["info"]["notes"]):
        yield made


def test_upgrade_from_the_previous_release_causes_no_error(
    application: Application, release: Release
) -> None:
    def images_in_use() -> set[str]:
        return {pod["spec"]["containers"][0]["image"] for pod in release.pods().values()}

    with application.fault(f"upgrade from {PREVIOUS}"):
        assert images_in_use() == {f"{REPOSITORY}:{PREVIOUS}"}
        release.helm("upgrade", CURRENT)
        assert images_in_use() == {f"{REPOSITORY}:{CURRENT}"}


def test_added_shard_causes_no_error(application: Application, release: Release) -> None:
    with application.fault("added shard"):
        release.values["shards"] = 3
        release.helm("upgrade", CURRENT)
        shards = release.azimuth("slots", "list")["shards"]
        assert sorted(shard["count"] for shard in shards) == [5461, 5461, 5462]
