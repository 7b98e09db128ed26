"""The temporary file that holds a new copy until it is complete."""

import asyncio
import errno
import os

from azimuth.cluster.migration.link import CopyCommand
from azimuth.cluster.migration.process.spool_file import TemporarySpoolFile

BATCHES = [[CopyCommand(number, b"key", [b"SET", b"key", b"secret" * 10**number])] for number in (0, 6, 2)]


async def result_of(method, *arguments):
    done = asyncio.Queue()
    method(*arguments, done.put_nowait)
    return await done.get()


def test_batches_return_in_order_are_encrypted_and_leave_no_file(tmp_path):
    async def run():
        file = TemporarySpoolFile(tmp_path, lambda: 1 << 30)
        assert [await result_of(file.append, batch) for batch in BATCHES] == [None] * 3
        assert not list(tmp_path.iterdir()) and b"secret" not in os.pread(file._file.fileno(), 1 << 30, 0)
        assert [await result_of(file.read, number) for number in (0, 1, 0)] == [*BATCHES[:2], BATCHES[0]]
        file._file.truncate(file._file.tell() - 1)
        assert (await result_of(file.read, 2)).errno == errno.EIO
        file.close()

    asyncio.run(run())


def test_file_leaves_the_reserve_of_the_log_free(tmp_path):
    async def run():
        file = TemporarySpoolFile(tmp_path, lambda: 1_000)
        assert await result_of(file.append, BATCHES[0]) is None
        assert (await result_of(file.append, BATCHES[1])).errno == errno.ENOSPC
        file.close()

    asyncio.run(run())
