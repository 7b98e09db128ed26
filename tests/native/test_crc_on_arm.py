"""The C data path's CRC32C on 64-bit ARM, cross-compiled and run under emulation."""

import random
import shutil
import subprocess
from pathlib import Path

import google_crc32c
import pytest

COMPILER, EMULATOR = "aarch64-linux-gnu-gcc", "qemu-aarch64"
NATIVE = Path(__file__).parents[2] / "cluster" / "native"

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(
        not (shutil.which(COMPILER) and shutil.which(EMULATOR)),
        reason="needs the Debian packages gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user",
    ),
]


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    path = tmp_path_factory.mktemp("arm") / "print_crcs"
    sources = [NATIVE / "c" / "messages.c", Path(__file__).with_name("print_crcs.c")]
    compiling = ["-std=gnu11", "-O2", "-Wall", "-Werror", "-ffunction-sections", f"-I{NATIVE / 'include'}"]
    linking = ["-static", "-Wl,--gc-sections,--wrap=getauxval"]  # drops the code that needs other files
    subprocess.run([COMPILER, *compiling, *linking, *sources, "-o", path], check=True)
    return path


@pytest.mark.parametrize("arguments", [[], ["table"]], ids=["instructions", "table"])
def test_crc_equals_the_reference_for_every_length_and_alignment(program, arguments):
    data = random.Random(1).randbytes(1000)
    command = [EMULATOR, "-cpu", "cortex-a53", program, *arguments]
    output = subprocess.run(command, input=data, capture_output=True, check=True).stdout
    expected = [google_crc32c.value(data[start:]) for start in range(len(data) + 1)]
    assert list(map(int, output.split())) == expected
