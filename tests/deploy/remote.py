"""Fake `ssh`, `scp` and `systemctl` for hosts that are network namespaces: remote.py DIRECTORY TOOL WORD...

DIRECTORY/HOST holds that host's /etc/azimuth and /var/lib/azimuth. Everything runs as the test's user, so
`useradd` and `chown` do nothing.
"""

import json
import os
import re
import select
import shlex
import signal
import subprocess
import sys
from pathlib import Path


def setting(unit: str, name: str) -> str:
    return str(re.findall(rf"^{name}=(.+)$", unit, re.MULTILINE)[0])


def command_of_unit(unit: str) -> list[str]:
    return shlex.split(setting(unit, "ExecStart"))


def localized(text: str, host: Path) -> str:
    text = text.replace("/opt/azimuth/bin", str(Path(sys.executable).parent)).replace("-o azimuth", "")
    return text.replace("/etc/azimuth", str(host / "etc")).replace("/var/lib/azimuth", str(host / "var"))


def systemctl(host: Path, verb: str, name: str) -> None:
    unit = localized((host / "etc" / f"{name}.service").read_text(), host)
    pid, journal = host / f"{name}.pid", host / f"{name}.journal"
    if verb in ("stop", "restart", "disable"):
        process = os.pidfd_open(int(pid.read_text()))
        signal.pidfd_send_signal(process, signal.SIGTERM)
        assert select.select([process], [], [], int(setting(unit, "TimeoutStopSec")))[0]
        pid.unlink()
        assert json.loads(journal.read_text().splitlines()[-1])["exit_code"] == 0
    if verb in ("start", "restart", "enable"):
        with open(journal, "ab") as log:
            node = subprocess.Popen(command_of_unit(unit), stdout=log, stderr=log, start_new_session=True)
        pid.write_text(str(node.pid))


def main(directory: Path, words: list[str]) -> None:
    match words:
        case ["ssh", login, *command]:
            host = directory / login.removeprefix("root@")
            enter = json.loads((host / "enter").read_text())
            sys.exit(subprocess.call([*enter, "sh", "-c", localized(" ".join(command), host)], cwd=host))
        case ["scp", *sources, target]:
            address, path = target.removeprefix("root@").split(":")
            sys.exit(subprocess.call(["cp", *sources, localized(path, directory / address)]))
        case ["systemctl", verb, *units]:
            for unit in units:
                if not unit.startswith("--"):
                    systemctl(Path.cwd(), verb, Path(unit).stem)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
