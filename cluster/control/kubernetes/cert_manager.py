"""Certificates from a cert-manager issuer.

The chart cannot declare a Certificate for each node, because only its Jobs know the nodes' ids. So a Job
creates the private keys, has them signed through CertificateRequests, and deletes those afterwards.
"""

import base64
import secrets
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import serialization

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.control.certificates import key_and_signing_request, unusable_certificates
from azimuth.cluster.control.kubernetes.api import KubernetesApi, Resource
from azimuth.cluster.control.kubernetes.release import Release
from azimuth.cluster.control.kubernetes.waiting import JobWaiter
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system.security.tls import AUTHORITY, load_certificate, load_chain

KIND: Final = "certificaterequests"
DURATION: Final = "2160h"  # 90 days, cert-manager's usual lifetime
LIFETIME_MIN: Final = timedelta(days=3)  # the renewal runs once a day, and may miss a day
USAGES: Final = ("digital signature", "server auth", "client auth")


def request_certificates(
    api: KubernetesApi,
    release: Release,
    topology: Topology,
    names: Sequence[str],
    directory: Path,
    waiter: JobWaiter,
) -> None:
    """Have the release's issuer sign new certificates for `names`, and write them to `directory`, with their
    keys and the CA's certificate. Raises AzimuthError if it refuses, or if a node could not use them."""
    requests: dict[str, str] = {}
    try:
        for name in names:
            key, request = key_and_signing_request(topology, name, release.certificate_hosts())
            (directory / f"{name}.key").write_bytes(key)
            requests[name] = f"{release.name}-{name}-{secrets.token_hex(4)}"
            api.create(KIND, _resource(release, requests[name], request))
        for name, request_name in requests.items():
            issued: Resource = {}
            waiter.until(partial(_pending, api, request_name, issued))
            _write_issued(directory, name, issued)
    finally:
        for request_name in requests.values():
            api.delete(KIND, request_name)
    if unusable := unusable_certificates(directory, topology):
        raise ConfigError(
            f"tls.issuerRef: the certificates for {', '.join(unusable)} lack the requested names, or are not "
            "signed by the CA that the issuer has returned"
        )


def _resource(release: Release, name: str, signing_request: bytes) -> Resource:
    return {
        "apiVersion": "cert-manager.io/v1",
        "kind": "CertificateRequest",
        "metadata": {"name": name, **release.metadata},
        "spec": {
            "request": base64.b64encode(signing_request).decode(),
            "issuerRef": release.value("tls.issuerRef"),
            "duration": DURATION,
            "usages": list(USAGES),
        },
    }


def _pending(api: KubernetesApi, name: str, issued: Resource) -> str:
    """Describe what the CertificateRequest `name` waits for. Once it is signed, copy its status to `issued`
    and return "". Raises ConfigError if it is refused."""
    status = (api.get(KIND, name) or {}).get("status") or {}
    conditions = status.get("conditions") or ()
    for it in conditions:
        is_refusal = it["type"] in ("Denied", "InvalidRequest") and it["status"] == "True"
        if is_refusal or it.get("reason") == "Failed":
            raise ConfigError(f"tls.issuerRef: cert-manager has refused {name}: {it.get('message')}")
    if status.get("certificate"):
        issued.update(status)
        return ""
    reasons = "".join(f" ({it.get('message')})" for it in conditions if it["type"] == "Ready")
    return f"cert-manager to sign {name}{reasons}"


def _write_issued(directory: Path, name: str, status: Mapping[str, str]) -> None:
    """Write the signed certificate `name`, and add its CA to the trusted ones. Earlier CAs stay until they
    expire, because other nodes may still have their certificates. Raises ConfigError."""
    if not status.get("ca"):
        raise ConfigError(
            "tls.issuerRef: the issuer does not return its CA's certificate; use a private CA, not ACME"
        )
    path, authorities, now = directory / f"{name}.crt", directory / f"{AUTHORITY}.crt", datetime.now(UTC)
    path.write_bytes(base64.b64decode(status["certificate"]))
    if load_certificate(path).not_valid_after_utc < now + LIFETIME_MIN:
        raise ConfigError(
            f"tls.issuerRef: certificates must be valid for at least {LIFETIME_MIN.days} days, because they "
            "are renewed once a day"
        )
    earlier = load_chain(authorities) if authorities.exists() else []
    current = x509.load_pem_x509_certificates(base64.b64decode(status["ca"]))
    trusted = dict.fromkeys(it for it in (*current, *earlier) if it.not_valid_after_utc > now)
    authorities.write_bytes(b"".join(it.public_bytes(serialization.Encoding.PEM) for it in trusted))
