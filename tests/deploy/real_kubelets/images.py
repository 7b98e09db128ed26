"""Builds container images with Buildah, as archives that a container runtime can import.

The Containerfile is used unchanged. Its two base images are either pulled, or replaced by stand-ins that need
no image registry: Debian with conda-forge's Python, and the Valkey that `make valkey` installs. Buildah keeps
its state in the given directory, and its mounts in a namespace of their own.
"""

import os
import shutil
import subprocess
from functools import cached_property
from pathlib import Path

from tests.deploy.kubernetes.tools import ROOT, program
from tests.support.releases import PREVIOUS_COMMIT, PREVIOUS_VERSION

REPOSITORY = "localhost/azimuth"
CURRENT, PREVIOUS = "current", PREVIOUS_VERSION  # the tags of this checkout and of the previous release
PAUSE_IMAGE = "localhost/pause:1"
DEBIAN = "bookworm"
PYTHON = (ROOT / ".python-version").read_text(encoding="utf-8").strip()
AUTHORITIES = Path("/etc/ssl/certs/ca-certificates.crt")


class Images:
    """The archives of the images in the directory `archives`. Each is built unless it exists already."""

    def __init__(self, archives: Path, scratch: Path, log: Path, *, pulls_base_images: bool) -> None:
        self._archives, self._scratch, self._log = archives, scratch, log
        self._pulls_base_images = pulls_base_images

    def source(self, tag: str) -> Path:
        """Return a directory with the source tree of the image `tag`."""
        if tag == CURRENT:
            return ROOT
        directory, archive = self._scratch / tag, self._scratch / f"{tag}-source.tar"
        if not directory.exists():
            self._run("git", "-C", ROOT, "archive", "--output", archive, PREVIOUS_COMMIT)
            directory.mkdir()
            self._run("tar", "--extract", "--file", archive, "--directory", directory)
        return directory

    def azimuth(self, tag: str) -> Path:
        """Return the archive of Azimuth's image `tag`."""
        archive, name = self._archives / f"azimuth-{tag}.tar", f"{REPOSITORY}:{tag}"
        if not archive.exists():
            source = self.source(tag)
            containerfile = source / "deploy" / "container" / "Containerfile"
            self._buildah("build", "--tag", name, "--file", containerfile, *self._base_options, source)
            self._export(name, archive)
        return archive

    def pause(self) -> Path:
        """Return the archive of the image whose process holds the namespaces of a pod."""
        if not (archive := self._archives / "pause.tar").exists():
            init = Path(program("catatonit")).resolve()
            self._create(PAUSE_IMAGE, init, "/pause", "--entrypoint", '["/pause", "-P"]')
            self._export(PAUSE_IMAGE, archive)
        return archive

    @cached_property
    def _base_options(self) -> list[str]:
        """The options of `buildah build` that select the base images. The first use creates the stand-ins."""
        if self._pulls_base_images:
            return []
        python, valkey, root = "localhost/python:1", "localhost/valkey:1", self._scratch / "debian"
        self._run("debootstrap", "--variant=minbase", "--include=ca-certificates", DEBIAN, root)
        interpreter = self._scratch / "python"
        options = ["--yes", "--always-copy", "--override-channels", "--channel=conda-forge"]
        places = [f"--prefix={interpreter}", "--relocate-prefix=/usr/local"]
        self._run("micromamba", "create", *options, *places, f"python={PYTHON}")
        self._run("cp", "--archive", "--remove-destination", f"{interpreter}/.", root / "usr" / "local")
        # The published image has no byte code either.
        for path in [*root.glob("var/cache/apt/archives/*.deb"), *root.glob("usr/local/**/*.pyc")]:
            path.unlink()
        # With this machine's CAs, pip works behind a proxy that has a private one.
        shutil.copy(AUTHORITIES, root / AUTHORITIES.relative_to("/"))
        path = "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        self._create(python, root, "/", "--env", path, "--env", f"PIP_CERT={AUTHORITIES}")
        engine = Path(program("valkey-server"))
        self._create(valkey, engine, "/usr/local/bin/valkey-server", "--cmd", "valkey-server")
        return ["--pull-never", f"--build-arg=PYTHON_IMAGE={python}", f"--build-arg=VALKEY_IMAGE={valkey}"]

    def _create(self, name: str, source: Path, target: str, *settings: str) -> None:
        """Create the image `name`, which has only `source` at `target`, and options of `buildah config`."""
        container = self._buildah("from", "scratch").strip()
        self._buildah("add", container, source, target)
        self._buildah("config", *settings, container)
        self._buildah("commit", "--rm", container, name)

    def _export(self, name: str, archive: Path) -> None:
        partial = archive.with_suffix(".partial")
        partial.unlink(missing_ok=True)
        self._buildah("push", name, f"docker-archive:{partial}:{name}")
        partial.rename(archive)

    def _buildah(self, *words: str | Path) -> str:
        storage = ["--root", self._scratch / "storage", "--runroot", self._scratch / "run"]
        # Buildah would also keep a cache in /var/lib/containers, and locks in /run.
        script = 'mount -n -t tmpfs tmpfs /var/lib && mount -n -t tmpfs tmpfs /run/lock && exec buildah "$@"'
        options = [*storage, "--storage-driver", "overlay"]
        return self._run("sh", "-c", script, "buildah", *options, *words, TMPDIR=str(self._scratch))

    def _run(self, *argv: str | Path, **variables: str) -> str:
        """Run a command in new mount and PID namespaces, log its output, and return its standard output."""
        namespaces = ["unshare", "--mount", "--pid", "--kill-child", "--mount-proc"]
        settings = {"BUILDAH_ISOLATION": "chroot", "BUILDAH_FORMAT": "docker", **variables}
        with self._log.open("a", encoding="utf-8") as log:
            done = subprocess.run(
                [*namespaces, *argv], env=os.environ | settings, stdout=subprocess.PIPE, stderr=log, text=True
            )
            log.write(done.stdout)
        assert done.returncode == 0, f"an image cannot be built: see {self._log}"
        return done.stdout
