"""Fixtures for empty snapshot stores, in a directory or an S3 bucket."""

import os
from pathlib import Path

import pytest

from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.backups.commands.store import SnapshotRepository


@pytest.fixture
def bucket(amazon: str, monkeypatch: pytest.MonkeyPatch) -> str:
    """Create an empty bucket, and point boto3 at it through the environment."""
    import boto3

    monkeypatch.setenv("AWS_ENDPOINT_URL", amazon)
    name = f"b-{os.urandom(6).hex()}"
    boto3.client("s3").create_bucket(Bucket=name)
    return name


@pytest.fixture(params=["directory", "s3"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> SnapshotRepository:
    """Return an empty store, once a directory and once a bucket."""
    if request.param == "directory":
        return open_repository(str(tmp_path / "place"))
    return open_repository(f"s3://{request.getfixturevalue('bucket')}/some/prefix")
