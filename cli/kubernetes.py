"""`azimuth kubernetes`: the commands that Kubernetes Jobs run (deploy/helm and deploy/kubernetes)."""

import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from azimuth.cli.options import dir_option
from azimuth.cluster.control.kubernetes.api import KubernetesApi
from azimuth.cluster.control.kubernetes.hooks import (
    Hooks,
    check_running_release,
    delete_earlier_job,
    renew_certificates,
)
from azimuth.cluster.control.kubernetes.preflight import check_no_downgrade
from azimuth.cluster.control.kubernetes.release import Release
from azimuth.cluster.control.kubernetes.rollout import Rollout
from azimuth.cluster.control.kubernetes.waiting import JobWaiter
from azimuth.cluster.control.local.launcher import Launcher

timeout_option = click.option(
    "--timeout",
    "timeout_s",
    type=click.IntRange(1),
    default=900,
    show_default=True,
    metavar="SECONDS",
    help="How long to wait for any one step, such as a pod becoming ready.",
)


def release_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that describe a Helm release."""
    name = click.option("--release", "name", required=True, help="The name of the Helm release.")
    values = click.option(
        "--values",
        envvar="AZIMUTH_HELM_VALUES",
        required=True,
        metavar="JSON",
        help="The chart's values (or set AZIMUTH_HELM_VALUES).",
    )
    return name(values(command))


@contextmanager
def opened(name: str, values: str) -> Iterator[tuple[KubernetesApi, Release, Path]]:
    """Yield an API client, the release, and a temporary directory for its configuration and certificates."""
    api = KubernetesApi.in_cluster()
    with tempfile.TemporaryDirectory(prefix="azimuth-") as directory:
        yield api, Release.parse(name, api.namespace, values), Path(directory)


@click.group("kubernetes")
def kubernetes_group() -> None:
    """The commands that Jobs run inside Kubernetes. Helm starts them for you.

    \b
    Example:
        helm install db deploy/helm/azimuth --set image.repository=example.com/azimuth
    """


@kubernetes_group.command()
@release_options
@timeout_option
def prepare(name: str, values: str, timeout_s: int) -> None:
    """Check a release's values and plan its shards, before Helm changes any resource.

    It issues certificates and writes cluster.toml to a ConfigMap. If there are to be fewer shards, it moves
    the slots off the last ones, removes them, and deletes their volumes.

    \b
    Example:
        azimuth kubernetes prepare --release db
    """
    with opened(name, values) as (api, release, directory):
        check_running_release(api, release, directory)
        delete_earlier_job(api, release)
        Hooks(api, release, directory, JobWaiter(click.echo, timeout_s)).prepare()


@kubernetes_group.command()
@release_options
@timeout_option
def finish(name: str, values: str, timeout_s: int) -> None:
    """Bring the running cluster to a release's values, after Helm has changed the resources.

    It replaces outdated pods, applies settings, creates the first user, and moves slots to new shards.

    \b
    Example:
        azimuth kubernetes finish --release db
    """
    with opened(name, values) as (api, release, directory):
        Hooks(api, release, directory, JobWaiter(click.echo, timeout_s)).finish()


@kubernetes_group.command()
@release_options
@timeout_option
def renew(name: str, values: str, timeout_s: int) -> None:
    """Reissue a release's certificates that expire within 30 days. Nodes reload them without a restart.

    \b
    Example:
        azimuth kubernetes renew --release db
    """
    with opened(name, values) as (api, release, directory):
        issued = renew_certificates(api, release, directory, JobWaiter(click.echo, timeout_s))
    click.echo(f"issued certificates for {', '.join(issued)}" if issued else "no certificate expires soon")


@kubernetes_group.command()
@click.option("--selector", required=True, help="The label selector of the nodes' pods and StatefulSets.")
@timeout_option
@dir_option
def rollout(selector: str, timeout_s: int, directory: Path) -> None:
    """Replace outdated pods one at a time, and only while the other pods of their shard are ready.

    This is for StatefulSets with the update strategy OnDelete that Helm does not manage. If the command is
    interrupted, run it again.

    \b
    Example:
        azimuth kubernetes rollout --selector app.kubernetes.io/name=azimuth --dir /etc/azimuth
    """
    api, launcher = KubernetesApi.in_cluster(), Launcher(directory)
    check_no_downgrade(launcher)
    Rollout(api, launcher, selector, JobWaiter(click.echo, timeout_s)).run()
    click.echo("all pods are up to date and ready")
