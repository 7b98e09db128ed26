"""The manual's setting stops a non-cluster ioredis client from sending a write twice."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from tests.clients import matrix
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.nightly  # installs ioredis

MANUAL = Path(__file__).parents[2] / "docs/reference/clients.md"


def test_documented_setting_stops_ioredis_from_resending_a_write(tmp_path: Path) -> None:
    modules = matrix.installed_ioredis(tmp_path)
    if modules is None:
        pytest.skip("needs node and npm (Debian: apt-get install nodejs npm)")
    setting = re.search(r"^\| ioredis .*`new Redis\(\)`.* `(\w+): (\w+)` \|$", MANUAL.read_text(), re.M)
    assert setting is not None

    def lose_reply(options: dict[str, object]) -> str:
        command = ["node", str(modules / "lost_reply.js"), json.dumps(options)]
        return subprocess.check_output(command, text=True, timeout=DEADLINE_S).strip()

    assert lose_reply({}) == "acknowledged 2"
    assert lose_reply({setting[1]: json.loads(setting[2])}) == "failed 1"
