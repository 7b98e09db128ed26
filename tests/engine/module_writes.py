"""Random commands of the JSON and Bloom modules, valid and invalid, on a few keys with one hash tag."""

import json
import random

from tests.support.modules import BLOOM, JSON

LOAD_MODULES = ("--loadmodule", JSON, "--loadmodule", BLOOM)
# Commands that would crash RedisJSON are in test_module_guards.py. So no path matches both an array and its
# element, and JSON.MSET names each key once.
PATHS = [
    "$", ".", "$.a", ".a", "a", "$.b", "$.*", "$..n", "..n", "$.a[0]", "$.a[*]", "$.a[0,1]", "$.a[0,0]",
    "$.a[-1]", "$.a[1:]", "$.b.n", "$.b.*", "$.b.new", "$.c", "$.c.*", "$.a[?(@>1)]", "$['a','b']", "$.none",
    "$[", "*",
]  # fmt: skip
NUMBERS = ["1", "-3", "2", "0", "0.5", "-0.0", "1e308", "-1e308", "1e300", "4611686018427387904", "x"]
START = {"a": [1, 2.5, 1e308], "b": {"n": 1, "s": "é", "t": True}, "c": {"x": [1, 2, 3], "y": [], "n": 1e308}}


def random_float(rng: random.Random) -> float:
    """Return a float with all 17 digits, which RedisJSON often parses inexactly."""
    return rng.uniform(-10, 10) * 10.0 ** rng.choice([0, 0, -7, rng.randint(-323, 307)])


def random_value(rng: random.Random, depth: int = 2, *, exact: bool = True) -> object:
    """Return a JSON value. With `exact`, its floats are short enough to survive being loaded."""
    match rng.randrange(7 if depth else 5):
        case 0:
            return rng.choice([None, True, False, 0, -1, 2**63 - 1, -(2**63)])
        case 1 | 2:
            return rng.choice([0.5, -0.0, 3.0, 1e308, 2]) if exact else random_float(rng)
        case 3 | 4:
            return rng.choice(["", "text", '\0\n"\\', "ü😀", ",1.5,", "7" * 40])
        case 5:
            return [random_value(rng, depth - 1, exact=exact) for _ in range(rng.randrange(4))]
    names = rng.sample(["a", "b", "c", "n", "", "ü"], rng.randrange(4))
    return {name: random_value(rng, depth - 1, exact=exact) for name in names}


def json_command(rng: random.Random, *, exact: bool = True) -> list[str]:
    key, path, index = f"{{m}}j{rng.randrange(3)}", rng.choice(PATHS), str(rng.randint(-3, 3))
    value = json.dumps(random_value(rng, exact=exact))
    number = rng.choice(NUMBERS) if exact else repr(random_float(rng))
    return rng.choice([
        ["JSON.SET", key, "$", json.dumps(START)],
        ["JSON.SET", key, "$", json.dumps(START)],
        ["JSON.SET", key, path, value, *rng.choice([[], [], ["NX"], ["XX"]])],
        ["JSON.MSET", key, path, value, "{m}j3", rng.choice(PATHS), "[1]"],
        ["JSON.MERGE", key, path, value],
        [rng.choice(["JSON.DEL", "JSON.FORGET", "JSON.CLEAR", "JSON.TOGGLE"]), key, path],
        [rng.choice(["JSON.NUMINCRBY", "JSON.NUMMULTBY"]), key, path, number],
        [rng.choice(["JSON.NUMINCRBY", "JSON.NUMMULTBY"]), key, path, number],
        ["JSON.NUMPOWBY", key, path, rng.choice(["2", "1", "0.0"])],
        ["JSON.STRAPPEND", key, path, rng.choice(['"more"', "1"])],
        ["JSON.ARRAPPEND", key, path, value],
        ["JSON.ARRINSERT", key, path, index, value],
        ["JSON.ARRINSERT", key, "$.c.*", index, value],
        ["JSON.ARRPOP", key, *rng.choice([[], [path], [path, index]])],
        ["JSON.ARRTRIM", key, path, index, str(rng.randint(-3, 3))],
        ["JSON.MGET", key, "{m}j0", "{m}none", "{m}bf0", path],
        ["COPY", key, "{m}j0", "REPLACE"],
    ])  # fmt: skip


def filter_command(rng: random.Random) -> list[str]:
    bloom, cuckoo, sketch = (f"{{m}}{kind}{rng.randrange(3)}" for kind in ("bf", "cf", "cms"))
    items = [str(rng.randrange(60)) for _ in range(rng.randint(1, 12))]
    growth = rng.choice([[], ["EXPANSION", "2"], ["EXPANSION", "5"], ["EXPANSION", "0"], ["NONSCALING"]])
    count = str(rng.choice([1, 7, 2**31, 2**32, -1]))
    return rng.choice([
        ["BF.RESERVE", bloom, rng.choice(["0.5", "0.01", "1e-30"]), rng.choice(["1", "4"]), *growth],
        ["BF.ADD", bloom, items[0]],
        ["BF.MADD", bloom, *items],
        ["BF.INSERT", bloom, "CAPACITY", "2", *growth, "ITEMS", *items],
        ["CF.RESERVE", cuckoo, "8", "BUCKETSIZE", rng.choice("124"), "MAXITERATIONS", rng.choice(["1", "20"]),
            "EXPANSION", rng.choice("01")],
        [rng.choice(["CF.ADD", "CF.ADDNX", "CF.DEL", "CF.DEL"]), cuckoo, items[0]],
        [rng.choice(["CF.INSERT", "CF.INSERTNX"]), cuckoo, "CAPACITY", "4", "ITEMS", *items],
        [rng.choice(["CF.INSERT", "CF.INSERTNX"]), cuckoo, "CAPACITY", "10000000", "NOCREATE",
            "ITEMS", *items],
        ["CF.COMPACT", cuckoo],
        ["CMS.INITBYDIM", sketch, "8", rng.choice("223")],
        ["CMS.INITBYPROB", sketch, "0.25", "0.25"],
        ["CMS.INCRBY", sketch, items[0], "1", items[-1], count],
        ["CMS.MERGE", sketch, "2", "{m}cms0", "{m}cms1", *rng.choice([[], ["WEIGHTS", "2", count]])],
        ["DEL", rng.choice([bloom, cuckoo, sketch])] if rng.random() < 0.3 else ["BF.CARD", bloom],
    ])  # fmt: skip


def random_command(rng: random.Random, *, exact: bool = True) -> list[bytes]:
    words = json_command(rng, exact=exact) if rng.random() < 0.6 else filter_command(rng)
    return [word.encode() for word in words]
