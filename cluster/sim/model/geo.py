"""The model engine's geohashes: a position encoded as a 52-bit sorted set score.

The score interleaves 26 bits of latitude (even bits) and 26 of longitude (odd bits), each a fraction of its
range. A position is accurate to half a cell: 1.3 millionths of a degree in latitude and 2.7 in longitude.
Distances are great circles on a sphere. The constants and the order of operations match Valkey's, because
replies include all digits.
"""

from math import asin, cos, radians, sin, sqrt
from typing import Final

LON_MAX: Final = 180.0
LAT_MAX: Final = 85.05112878  # beyond it, cells of this projection are no longer square
BITS: Final = 26
EARTH_RADIUS_M: Final = 6372797.560856
UNITS_M: Final = {b"m": 1.0, b"km": 1000.0, b"ft": 0.3048, b"mi": 1609.34}


def on_the_map(lon: float, lat: float) -> bool:
    return -LON_MAX <= lon <= LON_MAX and -LAT_MAX <= lat <= LAT_MAX


def encode_place(lon: float, lat: float) -> int:
    """Return the geohash score of a position."""
    east = int((lon + LON_MAX) / (2 * LON_MAX) * (1 << BITS))
    north = int((lat + LAT_MAX) / (2 * LAT_MAX) * (1 << BITS))
    bits = 0
    for at in range(BITS + 1):
        bits |= (north >> at & 1) << 2 * at | (east >> at & 1) << 2 * at + 1
    return bits


def is_place(score: float) -> bool:
    """Return whether `score` is a valid 52-bit geohash, which a search can find."""
    return 0 <= score < 1 << 2 * BITS


def decode_place(score: float) -> tuple[float, float]:
    """Return the (longitude, latitude) of the centre of the score's cell."""
    if -(1 << 63) <= score < 1 << 64:
        cell = int(score) % (1 << 64)
    else:  # out of range, such as infinity: mimic x86's conversion to unsigned
        cell = 0 if score > 0 else 1 << 63
    east = north = 0
    for at in range(32):
        north |= (cell >> 2 * at & 1) << at
        east |= (cell >> 2 * at + 1 & 1) << at
    return _middle(east, LON_MAX), _middle(north, LAT_MAX)


def _middle(cell: int, limit: float) -> float:
    low = -limit + cell / (1 << BITS) * (2 * limit)
    high = -limit + (cell + 1) / (1 << BITS) * (2 * limit)
    return max(-limit, min(limit, (low + high) / 2))


def distance_m(lon: float, lat: float, other_lon: float, other_lat: float) -> float:
    north, other_north = radians(lat), radians(other_lat)
    v = sin((radians(other_lon) - radians(lon)) / 2)
    if v == 0.0:
        return EARTH_RADIUS_M * abs(other_north - north)
    u = sin((other_north - north) / 2)
    return 2.0 * EARTH_RADIUS_M * asin(sqrt(u * u + cos(north) * cos(other_north) * v * v))
