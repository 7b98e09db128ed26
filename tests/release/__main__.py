"""Runs the long checks that have not yet passed on this commit, and prints a table of all results.

The exit code is 0 only if every check has passed.
"""

import argparse
import signal
import sys
from pathlib import Path

from tests.release.checks import release_checks
from tests.release.runner import ReleaseError, ReleaseRun, clean_commit

ROOT = Path(__file__).parents[2]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.release", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="CHECK", help="run only these, even if they have passed")
    names = parser.parse_args().names
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:  # nohup ignores SIGHUP
            signal.signal(number, signal.default_int_handler)
    try:
        commit = clean_commit(ROOT)
        return 0 if ReleaseRun(ROOT, commit, release_checks(commit)).run(names) else 1
    except ReleaseError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("The run was interrupted. Repeat the command to resume it.", file=sys.stderr)
        return 130


if __name__ == "__main__":
    sys.exit(main())
