"""The LZF decoder in C, which a node uses instead of the one in cluster/rdb/encoding.py."""

from azimuth.cluster.native._native import ffi, lib


def decode_lzf(plain: bytearray, size: int, lzf: bytes, end: int) -> int:
    """Append the LZF items that begin before `end` to `plain`, and return the position of the next item.
    Returns -1 if an item is damaged, or if `plain` would exceed `size` bytes."""
    used = ffi.new("size_t *", len(plain))
    plain += bytes(size - len(plain))
    with ffi.from_buffer("uint8_t[]", plain) as output:
        at: int = lib.decode_lzf(ffi.from_buffer("uint8_t[]", lzf), len(lzf), max(end, 0), output, size, used)
    del plain[used[0] :]
    return at
