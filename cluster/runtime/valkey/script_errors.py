"""Detects an engine that copies the line breaks of a script's error into its reply.

The version does not show this, because distributions backport the fix. front/lanes/reply_frames.py delimits
the replies of such an engine.
"""

import asyncio
from contextlib import closing
from pathlib import Path
from typing import Final

from azimuth.cluster.front.protocol.resp import encode_command

_FAILING_SCRIPT: Final = encode_command([b"EVAL", b"error(ARGV[1])", b"0", b"first\r\nsecond"])


async def splits_script_errors(socket: Path) -> bool:
    """Run a failing script in the engine at `socket`, and return whether its error ends at the line break.
    This needs a separate connection, because the reply may not be valid RESP."""
    reader, writer = await asyncio.open_unix_connection(str(socket))
    with closing(writer):
        writer.write(_FAILING_SCRIPT)
        return b"second" not in await reader.readline()
