"""The alerting rules and the dashboard keep clusters apart, although their nodes have the same names."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

MONITORING = Path(__file__).parents[3] / "deploy" / "monitoring"
HEALTHY = "1+0x30"


def cluster(target: str, *, scraped: str = HEALTHY, up: str = HEALTHY, primary: str = HEALTHY) -> list[dict]:
    """Return the series of a cluster with the labels `target`. `up` and `primary` are of its first node."""
    series = {f"up{{{target}}}": scraped}
    for number in (1, 2, 3):
        labels = f'{{{target},node="0001-00{number}",shard="0001",az="az-{number}"}}'
        series[f"azimuth_node_up{labels}"] = up if number == 1 or "stale" in up else HEALTHY
        series[f"azimuth_voter{labels}"] = up if "stale" in up else HEALTHY
        series[f"azimuth_primary{labels}"] = primary if number == 1 else up if "stale" in up else "0+0x30"
    return [{"series": name, "values": values} for name, values in series.items()]


def case(series: list[dict], *alerts: str) -> dict:
    """Return a promtool test in which exactly `alerts` fire, all for the cluster "b"."""
    expected = [{"labels": f'{{alertname="Azimuth{name}",cluster="b"}}', "value": 1} for name in alerts]
    query = 'count by (alertname, cluster) (ALERTS{alertstate="firing"})'
    test = {"expr": query, "eval_time": "20m", "exp_samples": expected}
    return {"interval": "1m", "input_series": series, "promql_expr_test": [test]}


@pytest.mark.process
@pytest.mark.skipif(not shutil.which("promtool"), reason="needs Debian's prometheus")
def test_alerts_fire_only_for_the_failing_cluster(tmp_path: Path) -> None:
    gone, lost = "1+0x5 stale", "1+0x5 0+0x24"
    tests = []
    for job in ("azimuth", "another-name"):
        a, b = (f'job="{job}",instance="{name}",cluster="{name}"' for name in "ab")
        tests += [
            case(cluster(a) + cluster(b)),
            case(cluster(a) + cluster(b, scraped=lost, up=gone, primary=gone), "NoFigures"),
            case(cluster(a) + cluster(b, up=gone, primary=gone), "NoFigures"),
        ]
    a, b = (f'job="azimuth",instance="same",cluster="{name}"' for name in "ab")
    failing = cluster(b, up=lost, primary=gone)
    tests.append(case(cluster(a) + failing, "NoPrimary", "NodeDown", "NoMajorityAfterZoneLoss"))
    check_rules(tests, tmp_path)


def engine(*, used_mb: int, ratio: float = 1.1, evictable: int = 0) -> list[dict]:
    """Return the series of an engine of the cluster "b" that has 100 keys and a limit of 1,000 MB."""
    values = {
        "memory_bytes": used_mb << 20,
        "memory_limit_bytes": 1000 << 20,
        "memory_fragmentation_ratio": ratio,
        "keys": 100,
        "evictable_keys": evictable,
    }
    series = [(f'azimuth_engine_{name}{{cluster="b"}}', value) for name, value in values.items()]
    return [*cluster('cluster="b"'), *({"series": name, "values": f"{it}+0x30"} for name, it in series)]


@pytest.mark.skipif(not shutil.which("promtool"), reason="needs Debian's prometheus")
@pytest.mark.process
def test_memory_alerts_ignore_a_full_cache_and_report_fragmentation(tmp_path: Path) -> None:
    tests = [
        case(engine(used_mb=900), "MemoryNearlyFull"),
        case(engine(used_mb=1000, evictable=5), "MemoryNearlyFull"),
        case(engine(used_mb=1000, evictable=100)),
        case(engine(used_mb=500, ratio=2.4), "MemoryFragmented"),
        case(engine(used_mb=100, ratio=10)),
    ]
    check_rules(tests, tmp_path)


@pytest.mark.skipif(not shutil.which("promtool"), reason="needs Debian's prometheus")
@pytest.mark.process
def test_a_stream_is_behind_or_stopped_only_if_all_its_readers_are(tmp_path: Path) -> None:
    def firing(*readers: tuple[str, str], alerts: tuple[str, ...] = ()) -> dict:
        lag = 'azimuth_changes_lag_seconds{{cluster_id="{}",stream="orders",instance="{}"}}'
        series = [{"series": lag.format(name, n), "values": it} for n, (name, it) in enumerate(readers)]
        test = case(cluster('cluster="b"') + series)
        test["promql_expr_test"][0] |= {
            "expr": 'count by (alertname, cluster_id) (ALERTS{alertstate="firing"})',
            "exp_samples": [{"labels": f'{{alertname="{it}",cluster_id="b"}}', "value": 1} for it in alerts],
        }
        return test

    behind, gone = "1+60x30", "1+0x5 stale"
    tests = [
        firing(("b", HEALTHY), ("b", behind), ("b", gone)),
        firing(("a", HEALTHY), ("b", behind), ("b", behind), alerts=("AzimuthChangesBehind",)),
        firing(("a", HEALTHY), ("b", gone), ("b", gone), alerts=("AzimuthChangesStopped",)),
    ]
    check_rules(tests, tmp_path)


def check_rules(tests: list[dict], tmp_path: Path) -> None:
    (tmp_path / "test.yml").write_text(
        json.dumps({"rule_files": [str(MONITORING / "alerts.yml")], "tests": tests})
    )
    done = subprocess.run(
        ["promtool", "test", "rules", tmp_path / "test.yml"], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_dashboard_never_merges_clusters_and_names_them() -> None:
    panels = json.loads((MONITORING / "grafana-dashboard.json").read_text())["panels"]
    targets = [target for panel in panels for target in panel.get("targets", [])]
    assert targets
    for target in targets:
        assert not re.search(r"\b(sum|avg|min|max|count|topk)\b(?! by \(instance)", target["expr"])
        assert "{{instance}}" in target["legendFormat"]
