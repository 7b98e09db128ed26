"""Runs `azimuth bench` as `python benchmarks/run.py …`. The code is in cluster/live/bench/."""

import sys

from azimuth.cli.main import main

if __name__ == "__main__":
    sys.argv.insert(1, "bench")
    main()
