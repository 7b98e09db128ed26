"""`azimuth keys`: how the keys of nodes are kept, another master key, and encryption of a plain cluster."""

from dataclasses import dataclass, replace
from pathlib import Path

from azimuth import __version__
from azimuth.cluster.control.hosts import pack
from azimuth.cluster.control.launcher import Launcher, LaunchError, Progress
from azimuth.cluster.control.overview import ask
from azimuth.cluster.control.up import NEW_KEY_FILE, asked_provider, check_provider
from azimuth.cluster.control.upgrade import Upgraded, restart_each
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.config import ClusterConfig
from azimuth.cluster.runtime.master_keys import provider_of
from azimuth.cluster.types import NodeId


@dataclass(frozen=True, slots=True)
class NodeKey:
    node: NodeId
    provider: str  # "": its files are not encrypted
    trouble: str  # "": it could start again now


def ask_keys(launcher: Launcher, provider: str = "") -> list[NodeKey]:
    """Of every node. With `provider` it wraps the keys anew."""
    with launcher.admin() as admin:
        answers = admin.keys(launcher.node_ids(), provider)
    silent = NodeKey(NodeId(""), "", "does not answer, or is of a version without encryption")
    return [
        NodeKey(node, answers[node].provider, answers[node].trouble)
        if node in answers
        else replace(silent, node=node)
        for node in launcher.node_ids()
    ]


def rotate(launcher: Launcher, to: str | None, on_progress: Progress) -> list[NodeKey]:
    """A new master key, or one of another provider, wraps the keys of all nodes. No node stops. One that does
    not answer keeps what it has, and starts with it. Raises ConfigError."""
    with launcher.locked(on_progress):
        config = launcher.config
        if not config.encryption:
            raise ConfigError("this cluster is not encrypted; `azimuth keys enable` encrypts it")
        provider = config.encryption if to is None else asked_provider(to, config)
        if provider == config.encryption:
            provider_of(provider).renew()
        check_provider(provider)
        if provider != config.encryption:
            launcher.change(replace(config, encryption=provider))
        return ask_keys(launcher, provider)


def enable_on_hosts(launcher: Launcher, asked: str, on_progress: Progress) -> list[Path]:
    """Where supervisors run the nodes we cannot restart them from here. Returns what has to be copied, a
    directory a host. Raises ConfigError."""
    if asked == NEW_KEY_FILE and not launcher.config.encryption:
        raise ConfigError(
            "a supervisor runs the nodes: name a key that all their hosts have, such as "
            "--key kms:KEY or --key file:/etc/azimuth/master.keys"
        )
    with launcher.locked(on_progress):
        config = launcher.config
        provider = asked_provider(asked, config)
        check_other(config, provider)
        check_provider(provider)
        if provider != config.encryption:
            launcher.change(replace(config, encryption=provider))
        hosts = sorted({node.host for node in launcher.topology.nodes})
        return [pack(launcher.config_path, host) for host in hosts]


def check_other(config: ClusterConfig, provider: str) -> None:
    """ConfigError if it is encrypted with another one."""
    if config.encryption not in ("", provider):
        raise ConfigError(
            f"this cluster is encrypted with {config.encryption}; `azimuth keys rotate --to` changes that"
        )


def enable(launcher: Launcher, asked: str, on_progress: Progress) -> Upgraded:
    """Encrypt a running cluster: node after node restarts, and writes its files anew. Goes on where it was
    interrupted. Raises AzimuthError; every shard serves."""
    done = Upgraded(__version__, "")
    with launcher.locked(on_progress):
        launcher.check_unsupervised()
        config = launcher.config
        provider = asked_provider(asked, config)
        check_other(config, provider)
        check_provider(provider)
        with launcher.admin() as admin:
            answers = ask(launcher.topology, admin, launcher.node_ids())
            if silent := [node for node in launcher.node_ids() if node not in answers]:
                raise LaunchError(
                    f"{', '.join(silent)} must answer first: `azimuth up` starts what is missing"
                )
            if not config.encryption:
                launcher.change(replace(config, encryption=provider))
            keys = admin.keys(launcher.node_ids())
            due = [node for node in launcher.node_ids() if node not in keys or not keys[node].provider]
            restart_each(launcher, admin, due, answers, done, on_progress)
    return done
