"""The replies of the model engine, and their encoding in RESP2 and RESP3."""

import math
from collections.abc import Iterable
from decimal import Decimal


class Refused(Exception):
    """An exception that becomes a RESP error reply. Its message is the error line without the leading `-`."""


class Status(bytes):
    """A simple string reply."""


class SetReply(list["Reply"]):
    """A reply that is encoded as a set in RESP3 and as an array in RESP2."""


class ScoredReply(list["Reply"]):
    """A reply of [member, score] pairs. RESP3 encodes them as nested arrays, and RESP2 as one flat array."""


class Push(list["Reply"]):
    """An unsolicited message: a push in RESP3, an array in RESP2."""


class Coordinate(float):
    """A number that prints with up to 17 digits after the point."""


class _NullArray:
    pass


NULL_ARRAY = _NullArray()
Reply = (
    Status
    | int
    | bytes
    | None
    | _NullArray
    | list["Reply"]
    | dict[bytes, "Reply"]
    | SetReply
    | ScoredReply
    | Push
    | float
    | Refused
)
OK = Status(b"OK")


# ---------------------------------------------------------------- replies as RESP


def _number(score: float) -> bytes:
    """Format a score as Valkey does.

    Integers up to 2^62 are printed in full. Other numbers use the shortest digits that round-trip, in the
    layout of Valkey's fpconv (up to seven zeros, then an exponent).
    """
    if math.isinf(score) or math.isnan(score):
        return repr(score).encode()
    if score.is_integer() and abs(score) <= 2**62:
        return b"%d" % score
    sign, digits, exponent = Decimal(repr(score)).normalize().as_tuple()
    assert isinstance(exponent, int)
    shown = "".join(map(str, digits))
    order = exponent + len(shown) - 1
    if exponent >= 0 and order < len(shown) + 7:
        text = shown + "0" * exponent
    elif exponent < 0 and (exponent > -7 or abs(order) < 4):
        padded = shown.rjust(1 - exponent, "0")
        text = f"{padded[:exponent]}.{padded[exponent:]}"
    else:
        rest = f".{shown[1:]}" if len(shown) > 1 else ""
        text = f"{shown[0]}{rest}e{order:+d}"
    return b"%b%b" % (b"-" if sign else b"", text.encode())


def _array(mark: bytes, size: int, parts: Iterable[Reply], resp3: bool) -> bytes:
    return mark + b"%d\r\n" % size + b"".join(encode(part, resp3) for part in parts)


def encode(reply: Reply, resp3: bool = False) -> bytes:
    match reply:
        case None:
            return b"_\r\n" if resp3 else b"$-1\r\n"
        case Status():
            return b"+" + reply + b"\r\n"
        case bytes():
            return b"$%d\r\n%b\r\n" % (len(reply), reply)
        case int():
            return b":%d\r\n" % reply
        case Coordinate():
            text = f"{reply:.17f}".rstrip("0").removesuffix(".").encode()
            return b"," + text + b"\r\n" if resp3 else encode(text)
        case float():
            return b"," + _number(reply) + b"\r\n" if resp3 else encode(_number(reply))
        case Refused():
            # Client input quoted in the text must not be able to inject another reply.
            return b"-" + str(reply).encode().replace(b"\r", b" ").replace(b"\n", b" ") + b"\r\n"
        case _NullArray():
            return b"_\r\n" if resp3 else b"*-1\r\n"
        case dict() if resp3:
            return _array(b"%", len(reply), (part for pair in reply.items() for part in pair), True)
        case dict():
            return _array(b"*", 2 * len(reply), (part for pair in reply.items() for part in pair), False)
        case ScoredReply() if not resp3:
            flat = [part for pair in reply if isinstance(pair, list) for part in pair]
            return _array(b"*", len(flat), flat, False)
        case Push() if resp3:
            return _array(b">", len(reply), reply, True)
        case _:
            return _array(b"~" if resp3 and isinstance(reply, SetReply) else b"*", len(reply), reply, resp3)


def wrong_arity(name: bytes) -> Refused:
    return Refused(f"ERR wrong number of arguments for '{name.decode()}' command")
