"""`azimuth serve`: a console in the browser and MemoryDB's API, for any number of clusters."""

import hashlib
import os
import socket
import ssl
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click

from azimuth.cli.options import DEFAULT_DIRECTORY, GivenFile, GivenPath
from azimuth.cli.password_file import read_first_password
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.system.security.pem import anonymous_file, read_pem_text, read_private_key

HOST = "127.0.0.1"
EVERY_ADDRESS = ("0.0.0.0", "::")
DEFAULT_PORT = 7700
PEM_FILE = GivenPath(exists=True, dir_okay=False, readable=True)


def default_root() -> Path:
    data = os.environ.get("XDG_DATA_HOME") or Path.home() / ".local" / "share"
    return Path(data) / "azimuth"


@click.command()
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    default=DEFAULT_PORT,
    show_default=True,
    help="The port to listen on; 0 picks a free one.",
)
@click.option(
    "--root",
    type=GivenPath(),
    envvar="AZIMUTH_ROOT",
    help="Where its clusters and records are (or set AZIMUTH_ROOT).  [default: ~/.local/share/azimuth]",
)
@click.option(
    "--adopt",
    type=GivenPath(),
    multiple=True,
    help="The directory of another cluster, to be managed too; may be given again.  "
    "[default, without --root: all of yours that run]",
)
@click.option("--host", default=HOST, show_default=True, help="The address to listen on.")
@click.option(
    "--name", "names", multiple=True, help="Another name by which clients call this machine; repeatable."
)
@click.option("--certificate", type=PEM_FILE, help="Serve HTTPS with this certificate (PEM).")
@click.option("--key", type=PEM_FILE, help="Its private key.")
@click.option("--password-file", type=GivenFile("r"), help="Ask for this password; - reads standard input.")
def serve(
    port: int,
    root: Path | None,
    adopt: tuple[Path, ...],
    host: str,
    names: tuple[str, ...],
    certificate: Path | None,
    key: Path | None,
    password_file: Any,
) -> None:
    """Serve a console for the browser, and the API of Amazon MemoryDB, until Ctrl-C.

    It manages the clusters that it makes, and those of `azimuth up`. They run without it: stop it and start
    it again whenever you like.

    Only this machine reaches it and its clusters. With another --host it needs --certificate, --key and
    --password-file, and new clusters listen there, too, with TLS and users.

    \b
    Examples:
        azimuth serve
        azimuth serve --port 7701 --adopt ~/shop/.azimuth
        aws memorydb describe-clusters --endpoint-url http://127.0.0.1:7700
    """
    import uvicorn

    from azimuth.cluster.control.slowness import given, measured
    from azimuth.cluster.service.app import make_app
    from azimuth.cluster.service.guards import LOOPBACK_NAMES, Entry
    from azimuth.cluster.service.server import GRACE_S, Server
    from azimuth.cluster.service.service import Service

    is_open = host not in LOOPBACK_NAMES
    if is_open and not (certificate and key and password_file):
        raise ConfigError(
            f"--host {host}: other machines could reach it; give --certificate, --key and --password-file"
        )
    password = read_first_password(password_file) if password_file else ""
    if password_file and not password:
        raise ConfigError("--password-file: the file has no password")
    pem_texts = [read_pem_text(certificate), read_private_key(key or certificate)] if certificate else []
    listener = listen(host, port)
    service = Service(root or default_root(), list(adopt), host_of_clusters(host, names) if is_open else "")
    try:
        if root is None and not adopt:
            service.take_in(clusters_of_up())
        entry = Entry(
            token=service.token,
            names=LOOPBACK_NAMES | {host.lower(), *(name.lower() for name in names)},
            password_sha256=hashlib.sha256(password.encode()).hexdigest() if password else "",
        )
        config = uvicorn.Config(
            make_app(service, entry),
            log_level="warning",
            lifespan="off",
            server_header=False,
            proxy_headers=False,  # else any local client could choose the address that is logged for it
            timeout_graceful_shutdown=2 * GRACE_S,
        )
        try:
            with ExitStack() as files:
                if pem_texts:
                    paths = [files.enter_context(anonymous_file(text)) for text in pem_texts]
                    config.ssl_certfile, config.ssl_keyfile = paths
                config.load()
        except ssl.SSLError:
            raise ConfigError(
                f"{certificate} and {key} are not a certificate and its key in PEM format"
            ) from None
        scheme = "https" if certificate else "http"
        shown = f"[{host}]" if ":" in host else host
        if not given():  # measure now, or the first page load would wait for it
            threading.Thread(target=measured, daemon=True).start()
        ready = f"{scheme}://{shown}:{listener.getsockname()[1]}  (clusters in {service.root})"
        Server(config, service, lambda: click.echo(ready)).run(sockets=[listener])
    finally:
        service.close()


def clusters_of_up() -> list[Path]:
    """Return the directories of existing clusters for `azimuth serve` to manage.

    These are the default cluster directory, if it holds a cluster, and the directories of all running
    clusters of this user.
    """
    from azimuth.cluster.service.registry import running_clusters

    directory = Path(os.environ.get("AZIMUTH_DIR") or DEFAULT_DIRECTORY)
    here = [directory] if (directory / "cluster.toml").is_file() else []
    return [*here, *running_clusters()]


def host_of_clusters(host: str, names: tuple[str, ...]) -> str:
    """Choose the listening address for the clusters that `azimuth serve --host` creates.

    Returns the first of `host` and `names` that is an address of this machine. Wildcard addresses such as
    0.0.0.0 are skipped, because clients cannot connect to them. Raises ConfigError if no address qualifies.
    """
    from azimuth.cluster.control.local.ports import is_here

    found = next((each for each in (host, *names) if each not in EVERY_ADDRESS and is_here(each)), "")
    if not found:
        raise ConfigError(
            f"--host {host}: add --name with the address by which other machines reach this one, "
            "for its clusters"
        )
    return found


def listen(host: str, port: int) -> socket.socket:
    """Open the listening socket. Call this first, so that a port in use is reported at once."""
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return socket.create_server((host, port), family=family, backlog=128)
    except OSError as error:
        raise AzimuthError(
            f"cannot listen on {host}:{port}: {error.strerror}; choose another --port"
        ) from None
