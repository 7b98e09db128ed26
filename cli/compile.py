"""`azimuth compile`: the simulator's hottest modules as machine code, if there is a C compiler."""

import shutil
import time
from typing import Final

import click

from azimuth.cli import sim_build
from azimuth.cli.sim_options import spinner
from azimuth.cli.sim_sweep import comparing
from azimuth.cluster.errors import AzimuthError

COMPARED_SEEDS: Final = range(8)


@click.command("compile")
def compile_() -> None:
    """Compile the simulator, so that sweeps run twice as fast. Nodes gain nothing from it.

    This takes one or two minutes on one core. The result is used until a source file changes. Without a C
    compiler or mypy, the command does nothing and succeeds.

    \b
    Examples:
        azimuth compile
        azimuth sim sweep --seeds 0..10000
    """
    click.echo("nodes need no compiling; this is for sweeps of the simulator")
    if sim_build.find() is not None:
        click.echo("compiled already")
        return
    missing = sim_build.missing_tool()
    if missing:
        click.echo(f"not compiled, so everything runs in plain Python: {missing} is missing")
        return
    began = time.perf_counter()
    place = sim_build.BUILDS / "unfinished"
    sources = sim_build.checksum()  # now: the files may change while we compile
    shutil.rmtree(place, ignore_errors=True)
    with spinner("compiling") as status:
        sim_build.compile_into(place)
        status.say("comparing with plain Python")
        differences = [each for found in comparing(COMPARED_SEEDS, "azimuth", None, place) for each in found]
    if differences:
        shutil.rmtree(place)
        raise AzimuthError(
            f"the compiled simulator gives another result for seed {differences[0]['seed']}; the "
            "build was deleted"
        )
    sim_build.keep(place, sources)
    click.echo(f"compiled in {time.perf_counter() - began:.0f} s")
