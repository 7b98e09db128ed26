"""`os.pwritev` with flags, which a Python that was built for an old C library refuses."""

import ctypes
import os


def pwritev(descriptor, buffers, offset, flags=0):
    data = b"".join(buffers)
    vector = (ctypes.c_size_t * 2)(ctypes.cast(data, ctypes.c_void_p).value, len(data))
    count = ctypes.CDLL(None, use_errno=True).pwritev2(descriptor, vector, 1, ctypes.c_int64(offset), flags)
    if count < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return count
