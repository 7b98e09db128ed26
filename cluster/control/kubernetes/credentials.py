"""The Secrets of a release: certificates, and the first user's password.

    RELEASE-ca     the certificate authority, unless cert-manager signs. No pod mounts it
    RELEASE-tls    the certificates of the nodes and of the `azimuth` command
    RELEASE-auth   the first user's password

The last two are not created if the values name Secrets of the user's own. Those are checked and never
changed.
"""

import secrets
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from azimuth.cluster.access import acl
from azimuth.cluster.access.passwords import hash_passwords
from azimuth.cluster.az.topology import Topology
from azimuth.cluster.control.certificates import due_certificates, ensure_certificates, unusable_certificates
from azimuth.cluster.control.kubernetes.api import KubernetesApi, secret_data, secret_files
from azimuth.cluster.control.kubernetes.cert_manager import request_certificates
from azimuth.cluster.control.kubernetes.release import Release
from azimuth.cluster.control.kubernetes.waiting import JobWaiter
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system.security.tls import AUTHORITY, identity
from azimuth.cluster.system.text_files import decode_lines

CA_CERTIFICATE, CA_KEY = f"{AUTHORITY}.crt", f"{AUTHORITY}.key"
HOSTS_KEY: Final = "hosts.txt"  # in RELEASE-tls: the names that all its node certificates have
ALL_PERMISSIONS: Final = "~* &* +@all"


def _tls_secret(release: Release) -> str:
    return str(release.value("tls.existingSecret") or f"{release.name}-tls")


def download_certificates(api: KubernetesApi, release: Release, directory: Path) -> None:
    """Copy the release's certificates to `directory`. Copies nothing if their Secret does not exist."""
    _write_files(directory, secret_files(api.get("secrets", _tls_secret(release))))


def provide_certificates(
    api: KubernetesApi, release: Release, topology: Topology, directory: Path, waiter: JobWaiter
) -> list[str]:
    """Make sure that the release's Secret has a valid certificate for every node of `topology`.

    Issues the certificates that are missing or expire soon, or all of them if their hosts have changed, and
    returns their names. Leaves a copy in `directory`. Raises ConfigError if the user's own Secret lacks a
    certificate.
    """
    name, ca_name = _tls_secret(release), f"{release.name}-ca"
    secret = api.get("secrets", name)
    _write_files(directory, secret_files(secret))
    if release.value("tls.existingSecret"):
        if secret is None:
            raise ConfigError(f"tls.existingSecret: there is no Secret {name} in {release.namespace}")
        _check_certificates(name, topology, directory)
        return []
    hosts = release.certificate_hosts()
    hosts_file = "\n".join(hosts).encode()
    renew = secret_files(secret).get(HOSTS_KEY) != hosts_file
    if release.value("tls.issuerRef"):
        issued = due_certificates(directory, topology, renew=renew)
        request_certificates(api, release, topology, issued, directory, waiter)
    else:
        ca_secret = api.get("secrets", ca_name)
        if secret is not None and ca_secret is None:
            raise ConfigError(f"Secret {ca_name} is missing, so no certificates can be issued: restore it")
        _write_files(directory, secret_files(ca_secret))
        issued = ensure_certificates(directory, topology, renew=renew, extra_hosts=hosts)
        authority = _read_files(directory, [CA_CERTIFICATE, CA_KEY])
        api.put("secrets", ca_name, release.metadata, authority, ca_secret)
    _write_files(directory, {HOSTS_KEY: hosts_file})
    # Only removed shards' certificates are dropped. One with a higher id may be new: a Job can add a shard
    # after the renewal CronJob has read `topology`.
    shards = {shard.id for shard in topology.shards}
    removed = tuple({f"{number:04}" for number in range(1, int(max(shards)))} - shards)
    files = [path.name for path in directory.iterdir() if not path.name.startswith((CA_KEY, *removed))]
    api.put("secrets", name, release.metadata, _read_files(directory, files), secret)
    return issued


def _check_certificates(secret: str, topology: Topology, directory: Path) -> None:
    if unusable := unusable_certificates(directory, topology):
        hosts = {str(node.id): f" and {node.host}" for node in topology.nodes}
        needed = "; ".join(
            f"{name}.crt and {name}.key for {identity(topology.cluster_id, name)}{hosts.get(name, '')}"
            for name in unusable
        )
        raise ConfigError(
            f"tls.existingSecret: Secret {secret} needs valid certificates, signed by its {CA_CERTIFICATE}: "
            f"{needed}"
        )


def _write_files(directory: Path, files: Mapping[str, bytes]) -> None:
    directory.mkdir(mode=0o700, exist_ok=True)
    for name, content in files.items():
        (directory / name).write_bytes(content)


def _read_files(directory: Path, names: Iterable[str]) -> dict[str, str]:
    return secret_data({name: (directory / name).read_bytes() for name in names})


def first_user(api: KubernetesApi, release: Release) -> dict[str, Any]:
    """Return the arguments of "user create" for the first user.

    Generates a password and stores it in a Secret, unless there is one already. Raises ConfigError if the
    user's own Secret is missing, or if the name or the password is invalid.
    """
    own = release.value("auth.existingSecret")
    name, username = own or f"{release.name}-auth", release.value("auth.username")
    secret = api.get("secrets", name)
    if secret is None and own:
        raise ConfigError(f"auth.existingSecret: there is no Secret {name} in {release.namespace}")
    if secret is None:
        data = secret_data({"password": secrets.token_urlsafe(24).encode()})
        secret = api.put("secrets", name, release.metadata, data, None)
    key, files = release.value("auth.passwordKey") if own else "password", secret_files(secret)
    if key not in files:
        raise ConfigError(f"auth.passwordKey: Secret {name} has no key {key!r}, only {', '.join(files)}")
    try:
        passwords = hash_passwords(decode_lines(files[key], key))
        fields = {"name": username, "rules": ALL_PERMISSIONS, "passwords": passwords}
        acl.change(acl.Access(), "user create", fields)
    except ConfigError as error:
        raise ConfigError(f"Secret {name}: {error}") from None
    return fields
