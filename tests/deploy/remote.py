"""Fake `ssh`, `scp` and `systemctl` for hosts that are network namespaces: remote.py DIRECTORY TOOL WORD...

DIRECTORY/HOST holds that host's /etc/azimuth, /opt/azimuth and /var/lib/azimuth. Everything runs as the
test's user, so `useradd` and `chown` do nothing. A host without the file `enter` cannot be reached.
"""

import json
import re
import shlex
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil

# Runs a command for which a directory is read-only, as systemd does with /etc.
READ_ONLY = ["unshare", "--mount", "sh", "-c", 'mount --bind -o ro "$0" "$0" && exec "$@"']


def write_script(path: Path, command: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    path.write_text(f"#!/bin/sh\n{command}\n", encoding="utf-8")
    path.chmod(0o700)


def install_tools(directory: Path) -> None:
    """Create the fake programs in DIRECTORY/bin, which must come first in PATH."""
    for tool in ("ssh", "scp", "systemctl", "useradd", "chown"):
        write_script(directory / "bin" / tool, f'exec {sys.executable} {__file__} {directory} {tool} "$@"')


def make_host(host: Path, enter: list[str]) -> None:
    """Create a host with Azimuth installed. `enter` is the command prefix that runs a program there."""
    write_script(host / "opt" / "bin" / "azimuth", f'exec {Path(sys.executable).with_name("azimuth")} "$@"')
    (host / "enter").write_text(json.dumps(enter))


def setting(unit: str, name: str) -> str:
    return str(re.findall(rf"^{name}=(.+)$", unit, re.MULTILINE)[0])


def command_of_unit(unit: str) -> list[str]:
    return shlex.split(setting(unit, "ExecStart"))


def localized(text: str, host: Path) -> str:
    text = text.replace("/opt/azimuth", str(host / "opt")).replace("-o azimuth", "")
    return text.replace("/etc/azimuth", str(host / "etc")).replace("/var/lib/azimuth", str(host / "var"))


def systemctl(host: Path, verb: str, name: str) -> None:
    unit = localized((host / "etc" / f"{name}.service").read_text(), host)
    pid, journal = host / f"{name}.pid", host / f"{name}.journal"
    if verb in ("stop", "restart", "disable"):
        process = psutil.Process(int(pid.read_text()))
        process.terminate()
        deadline = time.monotonic() + int(setting(unit, "TimeoutStopSec"))
        with suppress(psutil.NoSuchProcess):
            while process.status() != psutil.STATUS_ZOMBIE:
                assert time.monotonic() < deadline, f"{name} has not stopped"
                time.sleep(0.02)
        pid.unlink()
        assert json.loads(journal.read_text().splitlines()[-1])["exit_code"] == 0
    if verb in ("start", "restart", "enable"):
        assert setting(unit, "ProtectSystem") == "strict"
        argv = [*READ_ONLY, str(host / "etc"), *command_of_unit(unit)]
        with open(journal, "ab") as log:
            node = subprocess.Popen(argv, stdout=log, stderr=log, start_new_session=True)
        pid.write_text(str(node.pid))


def reach(directory: Path, login: str) -> Path:
    host = directory / login.removeprefix("root@")
    if not (host / "enter").exists():
        sys.exit(f"ssh: connect to host {host.name}: No route to host")
    return host


def main(directory: Path, words: list[str]) -> None:
    match words:
        case ["ssh", login, *command]:
            host = reach(directory, login)
            enter = json.loads((host / "enter").read_text())
            sys.exit(subprocess.call([*enter, "sh", "-c", localized(" ".join(command), host)], cwd=host))
        case ["scp", *sources, target]:
            login, path = target.split(":")
            sys.exit(subprocess.call(["cp", *sources, localized(path, reach(directory, login))]))
        case ["systemctl", verb, *units]:
            for unit in units:
                if not unit.startswith("--"):
                    systemctl(Path.cwd(), verb, Path(unit).stem)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
