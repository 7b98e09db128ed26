"""The C data path's durable writes on a system that refuses RWF_DSYNC."""

import errno
import platform
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.native.rebuild import COMPILER

NATIVE = Path(__file__).parents[2] / "cluster" / "native"

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(
        not shutil.which(COMPILER) or platform.libc_ver()[0] != "glibc", reason="needs a C compiler and glibc"
    ),
]


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    path = tmp_path_factory.mktemp("syncs") / "print_syncs"
    sources = [NATIVE / "c" / "system.c", Path(__file__).with_name("print_syncs.c")]
    options = ["-std=gnu11", f"-I{NATIVE / 'include'}", "-Wl,--wrap=pwritev2,--wrap=fdatasync"]
    subprocess.run([COMPILER, *options, *sources, "-o", path], check=True)
    return path


def calls_and_results(program, file, write_error, sync_error=0):
    return subprocess.check_output([program, file, str(write_error), str(sync_error)], text=True).split()


@pytest.mark.parametrize("code", [errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.EPERM])
def test_every_durable_write_is_synced_where_rwf_dsync_is_refused(program, tmp_path, code):
    assert calls_and_results(program, tmp_path / "log", code) == ["pwritev2", *["fdatasync", "3"] * 2]
    assert (tmp_path / "log").read_bytes() == b"onetwo"


def test_a_disk_error_of_a_durable_write_is_not_retried(program, tmp_path):
    assert calls_and_results(program, tmp_path / "log", errno.EIO) == ["pwritev2", "-1"] * 2


def test_a_write_fails_if_its_separate_sync_fails(program, tmp_path):
    output = calls_and_results(program, tmp_path / "log", errno.ENOSYS, sync_error=errno.EIO)
    assert output == ["pwritev2", *["fdatasync", "-1"] * 2]
