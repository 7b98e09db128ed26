"""The C front keeps its rules under random events. This runs the fuzzers' targets, tests/fuzz/native_front.c,
native_login.c and native_multiplex.c, on seeded inputs, so it needs no libFuzzer."""

import subprocess

import pytest

from azimuth.cluster import native
from tests.fuzz import compiler_arguments
from tests.native.rebuild import COMPILER

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
]

SANITIZE = ("-O1", "-fsanitize=address,undefined", "-fno-sanitize-recover=all")


@pytest.mark.parametrize(
    ("flags", "inputs"),
    [
        pytest.param((), 1_500, id="quick"),
        pytest.param(SANITIZE, 30_000, id="sanitized", marks=pytest.mark.nightly),
    ],
)
def test_front_keeps_its_rules(flags, inputs, tmp_path):
    run_target(compiler_arguments("native_front", "random_inputs"), flags, inputs, tmp_path)


@pytest.mark.parametrize(
    ("flags", "inputs"),
    [
        pytest.param((), 100, id="quick"),
        pytest.param(SANITIZE, 1_000, id="sanitized", marks=pytest.mark.nightly),
    ],
)
def test_connection_without_login_cannot_use_up_memory(flags, inputs, tmp_path):
    run_target(compiler_arguments("native_multiplex", "random_inputs"), flags, inputs, tmp_path)


@pytest.mark.nightly
def test_only_the_exact_bytes_of_a_cached_login_log_a_client_in(tmp_path):
    run_target(compiler_arguments("native_login", "random_inputs"), SANITIZE, 10_000, tmp_path)


def run_target(arguments, flags, inputs, tmp_path):
    program = tmp_path / "target"
    subprocess.run([COMPILER, *flags, *arguments, "-o", program], check=True)
    done = subprocess.run([program, "0", str(inputs)], capture_output=True, text=True)
    assert done.returncode == 0, f"{done.stdout.splitlines()[-1]}: {done.stderr[-3_000:]}"
