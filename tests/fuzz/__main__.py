"""Runs the coverage-guided fuzzers of both command parsers, of the whole C front, of its logins, of a
multiplexed connection and of the peer port's HTTP/2 stream, each for a limited time.

The Python targets need atheris (`pip install atheris`), the C targets clang with libFuzzer (Debian: `clang`
and `libclang-rt-dev`). Exits with 1 if a fuzzer finds a failing input, which it saves in the current
directory, and with 77 if a tool is missing.
"""

import argparse
import importlib.util
import random
import shutil
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

from azimuth.cluster.front.protocol.resp import encode_command
from tests.fuzz import SPLIT_BYTES, compiler_arguments
from tests.release.commands import EXIT_CANNOT_RUN
from tests.support.command_streams import random_values

ROOT = Path(__file__).parents[2]
INPUT_BYTES_MAX = 600  # as in the C targets
TOKENS = [rb"\x0d\x0a", b"*1", b"*9", b"$0", b"$3", b"$101", b"-1", b"GET", b"SET", b"DEL", b"{", b"}", b"'"]


class MissingToolError(Exception):
    """A fuzzer cannot be run on this machine."""


def python_fuzzer(name: str, scratch: Path) -> list[str]:
    """Return the command that runs the Python target `name`."""
    if importlib.util.find_spec("atheris") is None:
        raise MissingToolError("atheris is not installed; run `pip install atheris`")
    return [sys.executable, "-m", f"tests.fuzz.{name}"]


def native_fuzzer(name: str, scratch: Path) -> list[str]:
    """Build the C target `name` with sanitizers, and return its command."""
    if shutil.which("clang") is None:
        raise MissingToolError("clang is not installed; on Debian, install clang and libclang-rt-dev")
    program = scratch / name
    flags = ["-O1", "-fsanitize=fuzzer,address,undefined", "-fno-sanitize-recover=all"]
    if subprocess.run(["clang", *flags, *compiler_arguments(name), "-o", program], check=False).returncode:
        raise MissingToolError("clang could not build the fuzzer; on Debian, libFuzzer is in libclang-rt-dev")
    return [str(program)]


FUZZERS = {
    "python": partial(python_fuzzer, "python_parser"),
    "peer": partial(python_fuzzer, "peer_stream"),
    "native": partial(native_fuzzer, "native_parser"),
    "front": partial(native_fuzzer, "native_front"),
    "login": partial(native_fuzzer, "native_login"),
    "multiplex": partial(native_fuzzer, "native_multiplex"),
}


def write_corpus(name: str, directory: Path) -> None:
    """Write the inputs from which the fuzzer `name` starts: random events, or valid command streams."""
    directory.mkdir()
    rng = random.Random(0)
    for number in range(30):
        if name in ("front", "login", "multiplex", "peer"):
            (directory / str(number)).write_bytes(rng.randbytes(20 * number))
            continue
        stream = encode_command([b"GET", b"k"]) * (number // 2)
        stream += encode_command([rng.choice((b"SET", b"DEL")), b"k", *random_values(rng)])
        stream += rng.choice((encode_command([b"GET", b"k"]), b'ECHO "a\\x41"\r\n', b"*0\r\n"))
        (directory / str(number)).write_bytes(rng.randbytes(SPLIT_BYTES) + stream)


def fuzz(name: str, seconds: int, seed: int) -> bool:
    """Run one fuzzer. Returns False if it found a failing input."""
    with tempfile.TemporaryDirectory() as directory:
        scratch = Path(directory)
        command = FUZZERS[name](scratch)
        write_corpus(name, scratch / "corpus")
        (scratch / "tokens").write_bytes(b"".join(b'"%b"\n' % token for token in TOKENS))
        options = {
            "max_total_time": seconds,
            "timeout": 60,  # of one input
            "max_len": INPUT_BYTES_MAX,
            "seed": seed,
            "dict": scratch / "tokens",
            "artifact_prefix": f"{Path.cwd()}/fuzz-{name}-",
        }
        command += [f"-{option}={value}" for option, value in options.items()]
        print(f"{name}: fuzzing for {seconds} s", flush=True)
        done = subprocess.run(
            [*command, scratch / "corpus"],
            cwd=ROOT,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
        )
    lines = done.stdout.decode(errors="replace").splitlines()
    summary = [line for line in lines if "\tDONE " in line]
    passed = done.returncode == 0 and bool(summary)
    print(f"{name}: no failure: {summary[0]}" if passed else "\n".join([*lines[-60:], f"{name}: FAILED"]))
    return passed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("--only", choices=FUZZERS, help="run only this fuzzer")
    parser.add_argument("--seconds", type=int, default=120, help="time for each fuzzer (default: 120)")
    parser.add_argument("--seed", type=int, default=0, help="libFuzzer's seed (default: a random one)")
    options = parser.parse_args()
    if options.seconds < 1:
        parser.error("--seconds must be at least 1")
    passed, missing = [], set()
    for name in [options.only] if options.only else FUZZERS:
        try:
            passed.append(fuzz(name, options.seconds, options.seed))
        except MissingToolError as error:
            missing.add(f"{error}.")
    if missing:
        print("Some fuzzers cannot run:", *sorted(missing), file=sys.stderr)
    if not all(passed):
        return 1
    return EXIT_CANNOT_RUN if missing else 0


if __name__ == "__main__":
    sys.exit(main())
