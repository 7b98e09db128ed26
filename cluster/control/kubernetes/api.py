"""A client for the few calls to the Kubernetes API that the chart's Jobs make, within one namespace.

The client authenticates as the pod's service account. It retries a request while the API server is
unreachable or overloaded, so callers must send only requests that are safe to repeat.
"""

import base64
import http.client
import json
import os
import time
from collections.abc import Mapping
from contextlib import closing
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.system.security.pem import client_context

Resource = dict[str, Any]
SERVICE_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
REQUEST_TIMEOUT_S: Final = 30.0
ATTEMPTS_MAX: Final = 15
RETRY_DELAY_S: Final = 2.0
GROUPS: Final = {  # of the kinds that are not in the core API
    "statefulsets": "/apis/apps/v1",
    "jobs": "/apis/batch/v1",
    "certificaterequests": "/apis/cert-manager.io/v1",
}


class ApiError(AzimuthError):
    """A request to the Kubernetes API failed. `status` is the HTTP status, or 0 if there was no response."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status


class KubernetesApi:
    """The resources of one namespace. A `kind` is the plural name in the API's URLs, such as "pods"."""

    def __init__(self, host: str, port: int, service_account: Path) -> None:
        self._host, self._port = host, port
        self._token = service_account / "token"
        self._tls = client_context(service_account / "ca.crt")
        self.namespace = (service_account / "namespace").read_text(encoding="utf-8").strip()

    @classmethod
    def in_cluster(cls) -> KubernetesApi:
        """Return a client for the pod's own namespace. Raises ConfigError outside a pod with an API token."""
        host = os.environ.get("KUBERNETES_SERVICE_HOST")
        if not host or not (SERVICE_ACCOUNT / "token").exists():
            raise ConfigError(
                "this command runs only in a Kubernetes Job with a service account token: "
                "see docs/operate/kubernetes.md"
            )
        return cls(host, int(os.environ.get("KUBERNETES_SERVICE_PORT", "443")), SERVICE_ACCOUNT)

    def get(self, kind: str, name: str) -> Resource | None:
        """Return the resource, or None if it does not exist."""
        return self._request("GET", f"{kind}/{name}", tolerate=(HTTPStatus.NOT_FOUND,))

    def find(self, kind: str, selector: str) -> list[Resource]:
        """Return the resources whose labels match `selector`."""
        found = self._request("GET", f"{kind}?{urlencode({'labelSelector': selector})}")
        assert found is not None
        return list(found["items"])

    def create(self, kind: str, resource: Resource) -> None:
        """Create `resource`, whose name must be unique, so that a conflict can only come from a retry."""
        self._request("POST", kind, resource, tolerate=(HTTPStatus.CONFLICT,))

    def put(
        self, kind: str, name: str, metadata: Resource, data: Mapping[str, str], old: Resource | None
    ) -> Resource:
        """Create a ConfigMap or Secret with `data`, or replace the data of `old`, and return the result.
        `metadata` has its labels and annotations; other annotations of `old` are kept.

        Raises ApiError if somebody else has created the resource, or has changed it since `old` was read.
        """
        if old is None:
            method, path = "POST", kind
            body: Resource = {"metadata": {"name": name, **metadata}, "data": dict(data)}
        else:
            annotations = {**metadata["annotations"], **(old["metadata"].get("annotations") or {})}
            method, path = "PUT", f"{kind}/{name}"
            body = {**old, "metadata": {**old["metadata"], "annotations": annotations}, "data": dict(data)}
            if body == old:
                return old
        # A conflict is also the answer to a retry whose first attempt has succeeded.
        stored = self._request(method, path, body, tolerate=(HTTPStatus.CONFLICT,)) or self.get(kind, name)
        if stored is None or stored.get("data") != data:
            message = f"{kind}/{name} was changed by somebody else at the same time: try again"
            raise ApiError(message, HTTPStatus.CONFLICT)
        return stored

    def annotate(self, kind: str, name: str, annotations: Mapping[str, str]) -> None:
        """Set annotations of the resource, if it exists."""
        body = {"metadata": {"annotations": dict(annotations)}}
        self._request("PATCH", f"{kind}/{name}", body, tolerate=(HTTPStatus.NOT_FOUND,))

    def delete(self, kind: str, name: str, uid: str | None = None) -> None:
        """Start deleting the resource, if it exists. With `uid`, a newer resource of that name is kept."""
        body = {"propagationPolicy": "Background", "preconditions": {"uid": uid}}
        self._request("DELETE", f"{kind}/{name}", body, tolerate=(HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT))

    def evict(self, pod: str, uid: str) -> bool:
        """Start deleting a pod through the Eviction API. Returns False if its PodDisruptionBudget does not
        allow that now, or if the pod with this `uid` is gone."""
        body = {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": pod},
            "deleteOptions": {"preconditions": {"uid": uid}},
        }
        refusals = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT)
        return self._request("POST", f"pods/{pod}/eviction", body, tolerate=refusals) is not None

    def _request(
        self, method: str, path: str, body: Resource | None = None, tolerate: tuple[int, ...] = ()
    ) -> Resource | None:
        """Send a request and return the decoded response, or None if its status is in `tolerate`. Raises
        ApiError for any other failure."""
        for attempt in range(ATTEMPTS_MAX):
            time.sleep(RETRY_DELAY_S if attempt else 0)
            try:
                status, content = self._send(method, path, body)
            except (OSError, http.client.HTTPException) as error:
                status, reason = 0, str(error)
                continue
            if status in tolerate:
                return None
            if status < HTTPStatus.MULTIPLE_CHOICES:
                return dict(json.loads(content))
            reason = _reason(status, content)
            if status < HTTPStatus.INTERNAL_SERVER_ERROR and status != HTTPStatus.TOO_MANY_REQUESTS:
                break
        raise ApiError(f"Kubernetes API: {method} {path.partition('?')[0]}: {reason}", status)

    def _send(self, method: str, path: str, body: Resource | None) -> tuple[int, bytes]:
        group = GROUPS.get(path.partition("?")[0].partition("/")[0], "/api/v1")
        token = self._token.read_text(encoding="utf-8").strip()  # the kubelet rotates it
        headers = {
            "Authorization": f"Bearer {token}",
            "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json",
        }
        url = f"{group}/namespaces/{self.namespace}/{path}"
        with closing(
            http.client.HTTPSConnection(self._host, self._port, timeout=REQUEST_TIMEOUT_S, context=self._tls)
        ) as connection:
            connection.request(method, url, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, response.read()


def _reason(status: int, content: bytes) -> str:
    if status == HTTPStatus.UNAUTHORIZED:
        return "the Job's service account is gone, probably because Helm has timed out: run Helm again"
    try:
        return str(json.loads(content)["message"])
    except ValueError, KeyError, TypeError:
        return f"HTTP status {status}"


def secret_files(secret: Resource | None) -> dict[str, bytes]:
    """Return the decoded entries of a Secret, or {} if `secret` is None."""
    return {key: base64.b64decode(value) for key, value in ((secret or {}).get("data") or {}).items()}


def secret_data(files: Mapping[str, bytes]) -> dict[str, str]:
    """Encode `files` as the `data` of a Secret."""
    return {key: base64.b64encode(value).decode() for key, value in files.items()}
