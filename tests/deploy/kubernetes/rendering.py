"""Renders the Helm chart, and selects from its resources."""

import json
import re
import subprocess
from typing import Any

import yaml

from tests.deploy.kubernetes.tools import CHART, needs, program

needs_helm = needs("helm", "helm")


def template(values: dict[str, Any], name: str = "db") -> subprocess.CompletedProcess[str]:
    return _run_helm(["template", name], values)


def _run_helm(words: list[str], values: dict[str, Any]) -> subprocess.CompletedProcess[str]:
    argv = [program("helm"), *words, CHART, "--namespace", "shop", "--values", "-"]
    text = json.dumps({"image": {"repository": "registry:5000/azimuth"}, **values})
    return subprocess.run(argv, input=text, capture_output=True, text=True, env={"KUBECONFIG": "/dev/null"})


def render(**values: Any) -> list[dict[str, Any]]:
    done = template(values)
    assert done.returncode == 0, done.stderr
    return [it for it in yaml.safe_load_all(done.stdout) if it]


def printed_sidecar(**values: Any) -> str:
    """Return the YAML of the router's sidecar from the notes that Helm prints. No cluster is contacted."""
    done = _run_helm(["install", "db", "--dry-run=client", "--output", "json"], values)
    assert done.returncode == 0, done.stderr
    return sidecar_in(json.loads(done.stdout)["info"]["notes"])


def sidecar_in(notes: str) -> str:
    """Return the YAML of the router's sidecar in the notes of a release."""
    (text,) = re.findall(r"^spec:\n(?:  .*\n)+", notes, re.MULTILINE)
    return text


def of_kind(resources: list[dict[str, Any]], kind: str) -> list[dict[str, Any]]:
    return [it for it in resources if it["kind"] == kind]


def pod_templates(resources: list[dict[str, Any]]) -> list[dict[str, Any]]:
    specs = [it["spec"].get("jobTemplate", it)["spec"] for it in resources if "spec" in it]
    return [spec["template"] for spec in specs if "template" in spec]
