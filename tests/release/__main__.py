"""Runs the checks of a release that have not yet passed on this commit, and prints a table of all results.

The exit code is 0 only if every check has passed, and the soak has no open failure.
"""

import argparse
import sys

import azimuth
from tests.release.checks import release_checks
from tests.release.commands import ROOT, clean_commit, exit_code_of
from tests.release.runner import ReleaseRun
from tests.release.soak import SoakRecord, soak_directory


def main() -> bool:
    parser = argparse.ArgumentParser(prog="python -m tests.release", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="CHECK", help="run only these, even if they have passed")
    names = parser.parse_args().names
    commit, soak = clean_commit(ROOT), SoakRecord(soak_directory(ROOT)).result()
    return ReleaseRun(ROOT, commit, release_checks(azimuth.__version__, commit), soak).run(names)


if __name__ == "__main__":
    sys.exit(exit_code_of(main))
