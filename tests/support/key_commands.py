"""Key commands for tests."""

import sys


def unauthenticated_command(master_key: int) -> str:
    """Return a key provider that, like a stream cipher, unwraps the keys of another master key to wrong bytes
    without an error."""
    result = f"bytes(b ^ {master_key} for b in b64decode(input()))"
    return f"command:{sys.executable} -IS -c 'from base64 import *; print(b64encode({result}).decode())'"
