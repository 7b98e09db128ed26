"""Finds helm and the Kubernetes programs, which `make helm` and `make kubernetes` install into .venv."""

import os
import shutil
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
CHART = ROOT / "deploy" / "helm" / "azimuth"
INSTALLED = [f"{sys.prefix}/{name}/bin" for name in ("helm", "kubernetes", "coredns", "valkey")]
SEARCH_PATH = os.pathsep.join([*INSTALLED, os.environ["PATH"]])
CONTROL_PLANE = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl", "helm")


def program(name: str) -> str:
    found = shutil.which(name, path=SEARCH_PATH)
    assert found, f"{name} is not installed"
    return found


def needs(target: str, *names: str) -> pytest.MarkDecorator:
    """Return a marker that skips a test unless the programs `names` are installed."""
    missing = [name for name in names if shutil.which(name, path=SEARCH_PATH) is None]
    return pytest.mark.skipif(bool(missing), reason=f"no {', '.join(missing)} here: run `make {target}`")
