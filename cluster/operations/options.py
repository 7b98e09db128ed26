"""The options of cluster.toml that operations read."""

from collections.abc import Sequence
from typing import Protocol


class Options(Protocol):
    """A read-only view of a cluster's configuration. `ClusterConfig` documents the fields."""

    @property
    def durability(self) -> str: ...

    @property
    def plain(self) -> bool: ...

    @property
    def allow_unsafe_placement(self) -> bool: ...

    @property
    def primaries_return_after_s(self) -> int: ...

    @property
    def needs_users(self) -> bool: ...

    @property
    def encryption(self) -> str: ...

    @property
    def modules(self) -> Sequence[str]: ...
