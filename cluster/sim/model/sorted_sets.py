"""The model engine's sorted set commands, and the geo commands that build on them."""

from collections.abc import Sequence

from azimuth.cluster.sim.model.geo import (
    UNITS_M,
    decode_place,
    distance_m,
    encode_place,
    is_place,
    on_the_map,
)
from azimuth.cluster.sim.model.keyspace import (
    _FLOAT,
    SYNTAX,
    Keyspace,
    SortedSet,
    as_slice,
    integer,
    read_score,
)
from azimuth.cluster.sim.model.replies import NULL_ARRAY, Coordinate, Refused, Reply, ScoredReply

# ---------------------------------------------------------------- sorted sets

_ZADD_OPTIONS = (b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR")


def _zadd_words(argv: Sequence[bytes]) -> tuple[frozenset[bytes], list[tuple[float, bytes]]]:
    at = 2
    while at < len(argv) and argv[at].upper() in _ZADD_OPTIONS:
        at += 1
    options = frozenset(word.upper() for word in argv[2:at])
    pairs = argv[at:]
    if not pairs or len(pairs) % 2:
        raise SYNTAX
    if {b"NX", b"XX"} <= options:
        raise Refused("ERR XX and NX options at the same time are not compatible")
    if len(options & {b"GT", b"LT", b"NX"}) > 1:
        raise Refused("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in options and len(pairs) > 2:
        raise Refused("ERR INCR option supports a single increment-element pair")
    return options, [(read_score(raw), member) for raw, member in zip(pairs[::2], pairs[1::2], strict=True)]


def _zadd_score(options: frozenset[bytes], old: float | None, score: float) -> float | None:
    """Return the member's new score under ZADD's options, or None to leave it unchanged."""
    if b"INCR" in options and old is not None:
        score += old
        if score != score:
            raise Refused("ERR resulting score is not a number (NaN)")
    if old is None:
        return None if b"XX" in options else score
    if b"NX" in options or (b"GT" in options and score <= old) or (b"LT" in options and score >= old):
        return None
    return score


def zadd(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    options, pairs = _zadd_words(argv)
    scores = db.typed(argv[1], SortedSet)
    if scores is None:
        scores = SortedSet()
    added = changed = 0
    score: float | None = None
    for given, member in pairs:
        old = scores.get(member)
        score = _zadd_score(options, old, given)
        if score is not None:
            added += old is None
            changed += score != old
            scores[member] = score
    if changed:
        db.data[argv[1]] = scores
        db.touch(argv[1])
    if b"INCR" in options:
        return score
    return changed if b"CH" in options else added


def zscore(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    return (db.typed(argv[1], SortedSet) or SortedSet()).get(argv[2])


def ranked(scores: SortedSet) -> list[tuple[float, bytes]]:
    return sorted((score, member) for member, score in scores.items())


def zrange(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    options = frozenset(word.upper() for word in argv[4:])
    if not options <= {b"WITHSCORES", b"REV"}:
        raise SYNTAX
    start, stop = integer(argv[2]), integer(argv[3])
    found = ranked(db.typed(argv[1], SortedSet) or SortedSet())
    if b"REV" in options:
        found.reverse()
    found = found[as_slice(start, stop, len(found))]
    if b"WITHSCORES" in options:
        return ScoredReply([member, score] for score, member in found)
    return [member for _, member in found]


def zincrby(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    return zadd(db, [b"ZADD", argv[1], b"INCR", *argv[2:]])


# -- geo commands


def _place(lon_raw: bytes, lat_raw: bytes) -> tuple[float, float]:
    lon, lat = read_score(lon_raw), read_score(lat_raw)
    if not on_the_map(lon, lat):
        raise Refused(f"ERR invalid longitude,latitude pair {lon:f},{lat:f}")
    return lon, lat


def geoadd(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    """Handle GEOADD, which is executed and propagated as ZADD."""
    at = 2
    while at < len(argv) and argv[at].upper() in (b"NX", b"XX", b"CH"):
        at += 1
    options = {word.upper() for word in argv[2:at]}
    if (len(argv) - at) % 3 or {b"NX", b"XX"} <= options:
        raise SYNTAX
    words = [b"ZADD", *argv[1:at]]
    for lon_raw, lat_raw, member in zip(argv[at::3], argv[at + 1 :: 3], argv[at + 2 :: 3], strict=True):
        words += [b"%d" % encode_place(*_place(lon_raw, lat_raw)), member]
    reply = zadd(db, words)
    db.rewrite = words
    return reply


def _coordinates(score: float) -> Reply:
    return [Coordinate(degrees) for degrees in decode_place(score)]


def geopos(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    scores = db.typed(argv[1], SortedSet) or SortedSet()
    return [_coordinates(scores[member]) if member in scores else NULL_ARRAY for member in argv[2:]]


def geosearch(db: Keyspace, argv: Sequence[bytes]) -> Reply:
    """Handle GEOSEARCH key FROMLONLAT lon lat BYRADIUS radius unit [ASC | DESC] [WITHCOORD]."""
    scores = db.typed(argv[1], SortedSet) or SortedSet()
    options = [word.upper() for word in argv[8:]]
    if argv[2].upper() != b"FROMLONLAT" or len(argv) < 8 or argv[5].upper() != b"BYRADIUS":
        raise SYNTAX
    lon, lat = _place(argv[3], argv[4])
    if not _FLOAT.fullmatch(argv[6]):
        raise Refused("ERR need numeric radius")
    if float(argv[6]) < 0:
        raise Refused("ERR radius cannot be negative")
    if argv[7].lower() not in UNITS_M:
        raise Refused("ERR unsupported unit provided. please use M, KM, FT, MI")
    if not set(options) <= {b"ASC", b"DESC", b"WITHCOORD"}:
        raise SYNTAX
    radius_m = float(argv[6]) * UNITS_M[argv[7].lower()]
    places = [(score, member) for score, member in ranked(scores) if is_place(score)]
    found = [(distance_m(lon, lat, *decode_place(score)), member) for score, member in places]
    found = [(far, member) for far, member in found if far <= radius_m]
    orders = [word for word in options if word != b"WITHCOORD"]
    if orders:
        found.sort(key=lambda one: one[0], reverse=orders[-1] == b"DESC")
    if b"WITHCOORD" in options:
        return [[member, _coordinates(scores[member])] for _, member in found]
    return [member for _, member in found]
