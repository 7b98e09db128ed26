"""`azimuth sim shrink`: reduces a failing run, shows it, and saves it as a file."""

import time
from dataclasses import asdict
from pathlib import Path

import click

from azimuth.cli.options import GivenPath, json_option
from azimuth.cli.output import make_console, print_json
from azimuth.cli.testing.run_options import (
    SCENARIO_SEED,
    called,
    check_writable,
    repeat,
    seed_type,
    spinner,
    subject_option,
    write_lines,
)
from azimuth.cli.testing.scenario import find, read_scenario_text


@click.command()
@click.option("--seed", type=seed_type, help="A run that fails.  [default with a scenario: 1]")
@click.option("--scenario", metavar="NAME_OR_FILE", help="Shrink this scenario instead of random faults.")
@subject_option
@click.option(
    "--runs",
    type=click.IntRange(min=2),
    default=400,
    show_default=True,
    help="The maximum number of runs to try.",
)
@click.option(
    "--out",
    type=GivenPath(dir_okay=False),
    help="Write the smallest failing run to this file: a scenario, or else a file for `sim run --replay`.",
)
@json_option
def shrink(
    seed: int | None, scenario: str | None, subject: str, runs: int, out: Path | None, as_json: bool
) -> None:
    """Find the fewest faults and operations with which a run still fails.

    The exit code is 0 if the run fails and was reduced, and 1 if the run does not fail.

    \b
    Examples:
        azimuth sim shrink --seed 42
        azimuth sim shrink --seed 42 --out small.json
        azimuth sim run --replay small.json --trace
        azimuth sim shrink --scenario az_loss --subject async --out small.toml
    """
    check_writable(out)
    if scenario is not None:
        shrink_file(scenario, SCENARIO_SEED if seed is None else seed, subject, runs, out, as_json)
    elif seed is not None:
        shrink_seed(seed, subject, runs, out, as_json)
    else:
        raise click.UsageError("Missing option '--seed' or '--scenario'.")


def shrink_file(name: str, seed: int, subject: str, runs: int, out: Path | None, as_json: bool) -> None:
    """Shrink the scenario with the name or path `name`, and print the smallest one that still fails."""
    from azimuth.cluster.scenario.document import document_text, read_document
    from azimuth.cluster.sim.outcome import as_json as outcome_json
    from azimuth.cluster.sim.scenario_shrink import ShrunkScenario, shrink_scenario

    path = find(name)
    if out is not None and out.exists() and out.samefile(path):
        raise click.UsageError("--out would overwrite the scenario; name another file")
    document = read_document(read_scenario_text(path), str(path))

    def on_run(best: ShrunkScenario) -> None:
        status.set_text(f"shrinking {path.name}: {best.runs} of at most {runs} runs")
        if best.steps and (step := best.steps[-1]).run == best.runs:
            status.line(f"run {step.run}: {step.text}; {step.faults} steps, {step.ops} operations")
        if out is not None:  # so that an interrupted command leaves its best result
            write_lines(out, [document_text(best.document)])

    began = time.perf_counter()
    with spinner(f"shrinking {path.name}") as status:
        shrunk = shrink_scenario(document, str(path), seed, subject, runs_max=runs, on_run=on_run)
    wall_s, text = time.perf_counter() - began, document_text(shrunk.document)
    if as_json:
        print_json(
            {
                **outcome_json(shrunk.outcome),
                "failure": shrunk.failure,
                "toml": text,
                "runs": shrunk.runs,
                "complete": shrunk.complete,
                "wall_s": round(wall_s, 3),
                "steps": [asdict(step) for step in shrunk.steps],
                "out": None if out is None else str(out),
            }
        )
        return
    limit = "" if shrunk.complete else "; a smaller one may exist, see --runs"
    click.echo(f"# The smallest scenario with {shrunk.failure} after {shrunk.runs} runs{limit}\n{text}")
    click.echo(shrunk.outcome.result)
    if out is not None:
        click.echo(f"again: {repeat(called(seed, str(out)), (subject,))}")


def shrink_seed(seed: int, subject: str, runs: int, out: Path | None, as_json: bool) -> None:
    """Shrink the random run of `seed`, and print the smallest one that still fails."""
    from azimuth.cli.sim.views import op_json, outcome_view, shrunk_view
    from azimuth.cluster.sim.faults.swarm import draw_config
    from azimuth.cluster.sim.kernel.config import SimConfig
    from azimuth.cluster.sim.outcome import as_json as outcome_json
    from azimuth.cluster.sim.replay import dump
    from azimuth.cluster.sim.shrink import Step
    from azimuth.cluster.sim.shrink import shrink as make_small
    from azimuth.cluster.sim.simulation import Simulation
    from azimuth.cluster.sim.sweep import make_subject

    def keep(config: SimConfig) -> None:
        if out is not None:
            out.write_text(dump(config, subject), encoding="utf-8")

    def on_step(step: Step, config: SimConfig) -> None:
        status.line(f"run {step.run}: {step.text}; {step.faults} faults, {step.ops} operations")
        keep(config)

    began = time.perf_counter()
    with spinner(f"shrinking seed {seed}") as status:
        shrunk = make_small(
            draw_config(seed),
            lambda: make_subject(subject),
            runs_max=runs,
            on_run=lambda count: status.set_text(f"shrinking seed {seed}: {count} of at most {runs} runs"),
            on_step=on_step,
        )
        keep(shrunk.config)
        last_began = time.perf_counter()
        final = Simulation(shrunk.config, subject=make_subject(subject))
        outcome = final.run()
        run_s = time.perf_counter() - last_began
    wall_s = time.perf_counter() - began
    if as_json:
        print_json(
            {
                **outcome_json(outcome),
                "planned": [asdict(fault) for fault in shrunk.config.faults],
                "operations": [op_json(op, outcome.work_began_us) for op in final.history if not op.final],
                "runs": shrunk.runs,
                "complete": shrunk.complete,
                "wall_s": round(wall_s, 3),
                "steps": [asdict(step) for step in shrunk.steps],
                "out": None if out is None else str(out),
            }
        )
        return
    console = make_console()
    console.print(shrunk_view(shrunk, outcome, final.history), highlight=False, soft_wrap=True)
    console.print(outcome_view(outcome, run_s), highlight=False, soft_wrap=True)
    if out is not None:
        again = repeat(("--replay", str(out)), ("azimuth",))
        click.echo(f"again: {again}")
