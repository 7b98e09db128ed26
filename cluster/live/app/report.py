"""Shows the user's program (`--app`) and its check in the terminal summary and in the HTML report."""

from collections.abc import Iterator
from typing import Final

from rich.text import Text

from azimuth.cluster.live.report.html import Html, join, tag
from azimuth.cluster.live.report.run_section import field
from azimuth.cluster.live.report.text import Result

LINES_SHOWN: Final = 12  # in the terminal
LINE_CHARS_MAX: Final = 300
COUNTS: Final = (
    ("answered", "Commands answered"),
    ("errors", "Error replies"),
    ("unanswered", "Lost with their connection"),
    ("disconnects", "Idle connections closed by a node"),
    ("connections", "Connections"),
    ("longest_pause_ms", "Longest pause, ms"),
    ("failovers", "Failovers of its shards"),
)


def programs_of(run: Result) -> Iterator[tuple[str, str, Result]]:
    """Yield the title, the JSON path and the result of the run's program and of its check, if they ran."""
    if app := run.get("application"):
        yield "Program", "application", app
        if app.get("check"):
            yield "Check", "application.check", app["check"]


def error_codes_text(program: Result, key: str = "error_codes") -> str:
    return ", ".join(f"{count:,} {code}" for code, count in program.get(key, {}).items())


def program_lines(run: Result) -> list[Text]:
    """Return the terminal lines with each program's exit, its traffic and the end of its output."""
    lines = []
    for title, _, program in programs_of(run):
        codes = f" ({error_codes_text(program)})" if program["errors"] else ""
        traffic = (
            f"commands: {program['answered']:,} answered, {program['errors']:,} errors{codes}, "
            f"{program['unanswered']:,} without a reply"
        )
        if handled := error_codes_text(program, "handled_error_codes"):
            traffic += f"; not counted, because libraries handle them: {handled}"
        lines.append(Text.assemble((title, "bold"), f" {program['ending']}; {traffic}"))
        if "failovers" in program:  # the check runs after the faults
            pause = f"longest pause {program['longest_pause_ms']:,} ms"
            closed = f"idle connections lost: {program['disconnects']:,}"
            lines.append(Text(f"  {pause}; failovers of its shards: {program['failovers']:,}; {closed}"))
            lines += [Text(f"  {text}") for text in _what_was_tested(run)]
        output = program["output"].splitlines()
        if len(output) > LINES_SHOWN:
            lines.append(Text("  | … (--report and --json keep more)", style="dim"))
        lines += [Text(f"  | {line[:LINE_CHARS_MAX]}", style="dim") for line in output[-LINES_SHOWN:]]
    return [*lines, Text()] if lines else []


def _what_was_tested(run: Result) -> list[str]:
    """Return what the check `app_traffic` has found, if it held. The summary lists unmet checks anyway."""
    checks = run.get("expectations") or ()
    return [check["found"] for check in checks if check["name"] == "app_traffic" and check["met"]]


def program_sections(run: Result) -> Html:
    """Render a report section for the run's program and one for its check."""
    return join(*(_section(*each) for each in programs_of(run)))


def _section(title: str, path: str, program: Result) -> Html:
    facts = [
        ("Command", tag("code", program["command"])),
        ("Result", program["ending"]),
        *((label, field(f"{path}.{key}", program[key])) for key, label in COUNTS if key in program),
        *([("Errors by code", error_codes_text(program))] if program["errors"] else []),
    ]
    output = tag("pre", program["output"], class_="output", tabindex="0", aria_label=f"{title} output")
    return tag(
        "section",
        tag("h2", f"Your {title.lower()}"),
        tag("dl", *(join(tag("dt", label), tag("dd", value)) for label, value in facts), class_="facts"),
        tag("h3", "Output"),
        output if program["output"] else tag("p", "It printed nothing.", class_="note"),
    )
