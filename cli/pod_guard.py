"""Refuses the commands that cannot work inside a Kubernetes pod, and names what to do instead.

In a pod, cluster.toml and the certificates are read-only, and only Kubernetes starts and stops nodes. The
chart and the manifests set AZIMUTH_MANAGED_BY in every node's pod. policies.py lists the commands.
"""

import os
from collections.abc import Mapping
from functools import wraps
from typing import Any, Final

from azimuth.cluster.errors import ConfigError

VARIABLE: Final = "AZIMUTH_MANAGED_BY"


def refused_in_pods(full_name: str, alternatives: Mapping[str, str], callback: Any) -> Any:
    """Wrap a command's callback, so that it raises ConfigError inside a pod. `alternatives` says what to do
    instead, for each value of the variable."""

    @wraps(callback)
    def call(*args: Any, **options: Any) -> Any:
        if alternative := alternatives.get(os.environ.get(VARIABLE, "")):
            raise ConfigError(f"`azimuth {full_name}` does not work in a pod: {alternative}")
        return callback(*args, **options)

    return call
