"""The arithmetic of `azimuth cost`, and its handling of hand-written price files."""

from dataclasses import replace
from pathlib import Path

import pytest

from azimuth.cluster.control.monitoring.cost import HOURS, PRICES, SECONDS, Usage, bills, read_prices
from azimuth.cluster.errors import ConfigError

SMALL = Usage(
    shards=3,
    nodes=9,
    zones=3,
    memory_bytes=300_000_000,
    shard_memory_bytes=100_000_000,
    written_bytes_s=1_000_000,
    commands_s=2_000,
    client_bytes_s=1_500_000,
    snapshot_bytes=5_000_000_000,
)


def test_each_line_is_its_quantity_times_its_price() -> None:
    prices = read_prices()
    memorydb, elasticache, on_nodes = bills(SMALL, prices)
    nodes, written, snapshots, transfer = memorydb.lines
    assert nodes.what == "9 nodes, db.t4g.small"
    assert nodes.month == pytest.approx(9 * HOURS * 0.0378)
    assert written.quantity == 0  # 2,628 GB a month are below the free amount
    assert snapshots.month == pytest.approx(5 * 0.021)
    assert transfer.quantity == pytest.approx(1.5e6 * SECONDS / 1e9 * 2 / 3)
    stored, requests, *_ = elasticache.lines
    assert stored.month == pytest.approx(0.3 * HOURS * 0.101)
    assert requests.quantity == pytest.approx(2_000 * SECONDS / 1e6)
    assert memorydb.month == pytest.approx(sum(line.month for line in memorydb.lines))
    assert on_nodes.lines[0].month == pytest.approx(9 * HOURS * 0.0256)
    assert "us-east-1" in on_nodes.note  # the other prices are for a different region


def test_more_data_selects_larger_nodes_and_too_much_gives_a_note() -> None:
    prices = read_prices()
    larger = bills(replace(SMALL, shard_memory_bytes=5_000_000_000), prices)[0]
    assert larger.lines[0].what == "9 nodes, db.r7g.large" and not larger.note
    assert "use more shards" in bills(replace(SMALL, shard_memory_bytes=90_000_000_000), prices)[0].note


def test_written_data_beyond_the_free_amount_is_billed() -> None:
    written = bills(replace(SMALL, written_bytes_s=10_000_000), read_prices())[0].lines[1]
    assert written.quantity == pytest.approx(10 * SECONDS / 1e3 - 10_240)
    assert written.month > 0


def test_price_file_without_elasticache_nodes_omits_that_bill(tmp_path: Path) -> None:
    text, _, _ = PRICES.read_text(encoding="utf-8").partition("[[elasticache.nodes]]")
    (tmp_path / "prices.toml").write_text(text, encoding="utf-8")
    assert len(bills(SMALL, read_prices(tmp_path / "prices.toml"))) == 2


def test_bundled_price_file_names_its_source() -> None:
    assert all(read_prices().as_json().values())


@pytest.mark.parametrize(
    ("change", "trouble"),
    [
        (("hour = 0.0378", "hour = '0.0378'"), "18: hour: must be a number"),
        (("hour = 0.0378", "hour = -1"), "18: hour: must not be -1"),
        (("snapshot_gb_month = 0.021", ""), "9: snapshot_gb_month is missing"),
        (("[elasticache]", "[elastic]"), "stored_gb_least is missing"),
        (("[[memorydb.nodes]]", "[[memorydb.types]]"), "there must be a"),
        (("[memorydb]", "[memorydb"), "9: not TOML"),
    ],
)
def test_a_wrong_price_file_is_refused_in_one_line(
    tmp_path: Path, change: tuple[str, str], trouble: str
) -> None:
    file = tmp_path / "prices.toml"
    file.write_text(PRICES.read_text(encoding="utf-8").replace(*change), encoding="utf-8")
    with pytest.raises(ConfigError, match=r"prices\.toml") as raised:
        bills(SMALL, read_prices(file))
    assert trouble in str(raised.value) and "\n" not in str(raised.value)


def test_price_file_with_bom_and_crlf_is_accepted(tmp_path: Path) -> None:
    file = tmp_path / "prices.toml"
    file.write_bytes(b"\xef\xbb\xbf" + PRICES.read_bytes().replace(b"\n", b"\r\n"))
    assert bills(SMALL, read_prices(file)) == bills(SMALL, read_prices())
