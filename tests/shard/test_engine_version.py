"""Tests of which engine versions can apply each other's effects."""

import pytest

from azimuth.cluster.shard.engine_version import (
    UNKNOWN,
    can_apply,
    major_minor_of,
    major_minor_text,
    selecting,
)


@pytest.mark.parametrize(
    ("engine", "stream", "may"),
    [
        ("Valkey 9.1.2", "Valkey 9.1.0", True),
        ("Valkey 9.1.2", "Valkey 9.0.4", True),
        ("Valkey 9.0.4", "Valkey 9.1.0", False),
        ("Valkey 8.1.7", "Valkey 9.0.0", False),
        ("Valkey 9.1.2", "Redis 7.0.15", True),
        ("Valkey 9.1.2", "Redis 7.4.1", False),
        ("Redis 7.0.15", "Valkey 8.0.0", False),
        ("Redis 7.0.15", "Redis 7.2.0", False),
        ("Redis 7.2.0", "Redis 7.0.15", True),
        ("something else", "Valkey 9.1.0", True),
    ],
)
def test_engine_applies_effects_of_its_own_and_older_versions(engine: str, stream: str, may: bool) -> None:
    assert can_apply(major_minor_of(engine), major_minor_of(stream)) is may


def test_nodes_without_database_support_reject_a_multi_database_stream() -> None:
    """Old nodes compare the raw version bytes. Newer nodes ignore the flag."""
    for engine in ("Valkey 9.1.2", "Redis 7.2.0"):
        major_minor = major_minor_of(engine)
        assert selecting(major_minor) > major_minor and selecting(major_minor)[0] == major_minor[0]
        assert can_apply(major_minor, selecting(major_minor)) and can_apply(
            selecting(major_minor), major_minor
        )
        assert major_minor_text(selecting(major_minor)) == major_minor_text(major_minor)
    assert not can_apply(major_minor_of("Valkey 9.0.4"), selecting(major_minor_of("Valkey 9.1.0")))
    assert selecting(UNKNOWN) == UNKNOWN


def test_effects_of_an_unknown_version_are_applied() -> None:
    assert can_apply(major_minor_of("Valkey 8.0.0"), UNKNOWN)
    assert major_minor_text(major_minor_of("Valkey 9.1.2")) == "Valkey 9.1"
