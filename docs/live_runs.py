"""Makes the table of live runs in docs/internals/scenarios.md from the JSON files of their reports.

    azimuth scenario run --all --times 20 --jobs 2 --report out/
    python docs/live_runs.py out/*.json            print the table
    python docs/live_runs.py out/*.json --write    put it into docs/internals/scenarios.md

What `scenario run --json` prints will do as well. The table stands between the markers `live runs` and
`end of live runs`; the rows of scenarios that are in none of the files stay.
"""

import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
if __name__ == "__main__":
    sys.path.insert(0, str(ROOT / "src"))

from azimuth.cluster.live.report.text import number_text  # noqa: E402  # after the path, for a plain checkout
from azimuth.cluster.live.report.totals import totals  # noqa: E402

SCENARIOS = ROOT / "docs" / "internals" / "scenarios.md"
BEGIN, END = "<!-- live runs -->", "<!-- end of live runs -->"
HEAD = """| scenario | runs | held | acknowledged | lost | write gaps | p50 ms | p99 ms | longest ms |
|---|---|---|---|---|---|---|---|---|"""


def results_in(text: str) -> list[dict[str, Any]]:
    """Of one run, or of several that were printed together."""
    told: dict[str, Any] = json.loads(text)
    return list(told["runs"]) if "runs" in told else [told]


def table(results: Sequence[dict[str, Any]]) -> str:
    lines = [HEAD]
    for row in sorted(totals(results), key=lambda row: (row["subject"] != "azimuth", row["scenario"])):
        name = row["scenario"] if row["subject"] == "azimuth" else f"{row['scenario']}, {row['subject']}"
        gaps = row["write_gap_ms"]
        counts = (row[key] for key in ("runs", "held", "acked", "lost"))
        cells = [name, *map(number_text, (*counts, *(gaps[key] for key in ("count", "p50", "p99", "max"))))]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def with_table(text: str, made: str) -> str:
    """`made`, and rows of other scenarios that were there. ValueError if a marker is missing."""
    start, end = text.index(BEGIN), text.index(END)
    rows = rows_in(text[start:end]) | rows_in(made)
    lines = [rows[name] for name in sorted(rows, key=lambda name: ("," in name, name))]
    return "\n".join([text[:start] + BEGIN, HEAD, *lines, text[end:]])


def rows_in(made: str) -> dict[str, str]:
    """By what stands in their first cell."""
    lines = [line for line in made.split("\n") if line.startswith("| ")]
    return {line.split("|")[1].strip(): line for line in lines[1:]}


def main() -> None:
    files = [word for word in sys.argv[1:] if word != "--write"]
    if not files or any(word.startswith("-") for word in files):
        sys.exit(__doc__)
    made = table([result for file in files for result in results_in(Path(file).read_text(encoding="utf-8"))])
    if "--write" in sys.argv:
        SCENARIOS.write_text(with_table(SCENARIOS.read_text(encoding="utf-8"), made), encoding="utf-8")
    else:
        print(made)


if __name__ == "__main__":
    main()
