"""Every kind of text file that users supply gives the same result however an editor has saved it."""

import codecs
import json
import ssl
from collections.abc import Callable
from pathlib import Path

import pytest

from azimuth.cli.password_file import read_first_password, read_passwords
from azimuth.cli.testing.scenario import load as load_scenario
from azimuth.cluster.access.process import iam_keys
from azimuth.cluster.control.certificates import ensure_certificates
from azimuth.cluster.control.monitoring.cost import PRICES, read_prices
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system import config
from azimuth.cluster.system.security.tls import ADMIN, Identity
from azimuth.cluster.system.text_files import decode_text, read_text
from tests.az.sample_topology import plan

Save = Callable[[str], bytes]
UTF8_FORMS: dict[str, Save] = {
    "bom": lambda text: text.encode("utf-8-sig"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "blank lines": lambda text: f"\n{text}\n \n\n".encode(),
    "no last newline": lambda text: text.rstrip("\n").encode(),
}
OTHER_FORMS: dict[str, Save] = {
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "utf-16-le": lambda text: codecs.BOM_UTF16_LE + text.replace("\n", "\r\n").encode("utf-16-le"),
    "utf-16-be": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "utf-32": lambda text: text.encode("utf-32"),
}
FORMS = UTF8_FORMS | OTHER_FORMS
SCENARIO = 'title = "é"\nstory = """a\nb"""\nduration_ms = 6000\n[[workloads]]\nkind = "counter"\n'
SCENARIO += "clients = 1\nops_per_second = 20\nkeys = 1\n"
KEYS = json.dumps({"A": {"secret": "s", "region": "r", "users": []}}, indent=1) + "\n"


def passwords(path: Path) -> tuple[list[str], str]:
    with path.open(encoding="utf-8") as whole, path.open(encoding="utf-8") as first:
        return read_passwords(whole), read_first_password(first)


@pytest.mark.parametrize("form", FORMS)
def test_password_file_gives_the_passwords_as_typed(tmp_path: Path, form: str) -> None:
    (tmp_path / "file").write_bytes(FORMS[form](" pässword one \nsecond\u2028password\n"))
    assert passwords(tmp_path / "file") == ([" pässword one ", "second\u2028password"], " pässword one ")


@pytest.mark.parametrize("form", FORMS)
def test_every_reader_gives_the_result_of_the_clean_file(tmp_path: Path, form: str) -> None:
    path = tmp_path / iam_keys.NAME
    for read, text in (
        (config.load, config.render(config.ClusterConfig(plan(1)))),
        (lambda path: read_prices(path).as_json(), PRICES.read_text(encoding="utf-8")),
        (lambda path: load_scenario(path).story, SCENARIO),
        (lambda path: iam_keys.load(path.parent), KEYS),
    ):
        path.write_text(text, encoding="utf-8")
        clean = read(path)
        path.write_bytes(FORMS[form](text))
        assert read(path) == clean


@pytest.mark.parametrize(("text", "warns"), [("two words\r\n", False), ("trailing \n", True)])
def test_space_around_a_password_gives_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str, warns: bool
) -> None:
    (tmp_path / "file").write_bytes(text.encode())
    passwords(tmp_path / "file")
    assert ("part of the password" in capsys.readouterr().err) == warns


def test_concatenated_files_lose_each_byte_order_mark() -> None:
    assert decode_text("a\n".encode("utf-8-sig") + "b\n".encode("utf-8-sig"), "file") == "a\nb\n"


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        ("a\né".encode("latin-1"), "file:2: not UTF-8"),
        ("text".encode("utf-16-le"), "UTF-16 without a byte order mark"),
        ("text".encode("utf-16")[:-1], "not UTF-16"),
        (bytes(2000), "larger than 1 kB"),
    ],
)
def test_unreadable_file_is_refused_with_the_cause(tmp_path: Path, data: bytes, cause: str) -> None:
    (tmp_path / "file").write_bytes(data)
    with pytest.raises(ConfigError, match=cause):
        read_text(tmp_path / "file", 1024, "sample")


@pytest.mark.parametrize("name", ["admin.crt", "admin.key", "ca.crt"])
def test_pem_file_is_loaded_or_refused_with_the_cause(tmp_path: Path, name: str) -> None:
    topology = plan(1)
    ensure_certificates(tmp_path, topology)
    identity, text = Identity(tmp_path, topology.cluster_id, ADMIN), (tmp_path / name).read_text("utf-8")
    clean = [part.strip() for part in identity.read()]
    for save in UTF8_FORMS.values():
        (tmp_path / name).write_bytes(save(text))
        assert isinstance(identity.peer_port(), ssl.SSLContext)
        assert [part.strip() for part in identity.read()] == clean
    for save in OTHER_FORMS.values():
        (tmp_path / name).write_bytes(save(text))
        for use in (identity.peer_port, identity.read):
            with pytest.raises(ConfigError, match=f"{name}: .*(UTF-16|UTF-32|CR), which TLS libraries"):
                use()
