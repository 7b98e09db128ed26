"""Module commands that the guards must refuse, and similar ones that they must accept."""

DOCUMENT = (
    b'{"a":{"a":1},"l":[[1],{"x":[2]},3],"t":[{"t":[1]},[2]],"n":1,"f":[1,2],"o":{"n":2,"f":[{"g":[]}]},'
    b'"m":{"1":[],"x":{"y":1}}}'
)
CRASHING = [
    "JSON.SET k $..a [1]", "json.merge k ..a [1]", "JSON.MSET new $ 1 k $..['a'] [1]",
    "JSON.ARRTRIM k $..t 1 1", "JSON.ARRINSERT k $..t 0 []", "JSON.MSET k $ [1] k $.n 2",
    "JSON.MSET k a [1] k $['a'].a 2", "JSON.MSET k $.* [1] k $.a.a 2", "JSON.MSET k $.a [1] k $.*.a 2",
    "JSON.DEL k $.m[?(@.y)].y", "JSON.NUMINCRBY k $..[?(@.y)].y 1", "JSON.SET k m[?(@.y)].y 1",
]  # fmt: skip
HUGE = "9" * 20
HUGE_INDEXES = [
    f"JSON.GET k $.n $.f[{HUGE}]", f"JSON.MGET k k $.f[0:{HUGE}]", f"JSON.TYPE k f[0,-{HUGE}]",
    f"JSON.DEBUG MEMORY k $.f[{HUGE}]", f"JSON.SET k $.f[{HUGE}] 1", f"JSON.DEL k $.f[{HUGE}]",
    f"JSON.NUMINCRBY k $.f[{HUGE}] 1",
]  # fmt: skip
DEEP_PATHS = [
    "JSON.GET k $.n $" + ".a" * 30_000, "JSON.DEL k $" + "[0]" * 20_000,
    "JSON.SET k $.f[?" + "(" * 20_000 + "@>1" + ")" * 20_000 + "] 1", "JSON.MGET k k " + "a." * 30_000 + "a",
    "JSON.TYPE k $.f[?(" + "@>1&&" * 12_000 + "@>1)]", "JSON.NUMINCRBY k $" + ".a" * 30_000 + " 1",
    "JSON.SET k $" + ".a" * 30_000 + " 1",
]  # fmt: skip
COMMON = [
    "JSON.SET k $." + "n" * 5_000 + " 1", "JSON.GET k $" + ".a" * 1000,
    "JSON.GET k $.f[?" + "(" * 998 + "@>1" + ")" * 998 + "]",
    "JSON.SET k $..n 5", "JSON.SET k $..f [7]", "JSON.SET k $..a 5", "JSON.SET k $..none [] XX",
    "JSON.MERGE k $..n [1]", "JSON.ARRPOP k $..f", "JSON.ARRINSERT k ..f 0 [1]",
    "JSON.ARRTRIM k $..['f'] 0 0",
    "JSON.ARRPOP k $.l[*]", "JSON.DEL k $..*", "JSON.CLEAR k $..*", "JSON.ARRAPPEND k $..* []",
    "JSON.MSET k $ [1] new $ [2]", "JSON.MSET k $.f [1] k $.o.f [2] k $.fresh []",
    "JSON.MSET k $.l[0] [] k $.l[1].x []", "JSON.MSET k $..n 1 k $..a 2", "JSON.MSET k $.f [1] k $ {}",
    "JSON.DEL k $.f[?(@>1)]", "JSON.SET k $.l[?(@.x)].x 1", f"JSON.SET k $['{HUGE}'] [{HUGE}]",
    f"JSON.GET k $.f[?(@<{HUGE})]", 'JSON.DEL new $[?(@.a)]',
]  # fmt: skip
OVERSIZED = {
    f"BF.RESERVE k 0.01 {2**63 - 1}": "limit is 512 MB",
    "BF.RESERVE k 0.01 100000000": "OOM BF.RESERVE would allocate 131 MB",
    "BF.RESERVE k 0.01 1 EXPANSION 2000000000": "bad expansion",
    "BF.RESERVE k 0.01 100000 EXPANSION 10000": "with its first expansion",
    "BF.RESERVE k 1e-322 1": "bad error rate",
    "BF.INSERT k CAPACITY 1000000000 ITEMS a": "limit is 512 MB",
    "BF.INSERT k CAPACITY 9000000 ERROR 1e-200 ITEMS a": "limit is 512 MB",
    "CF.RESERVE k 1000000000": "limit is 512 MB",
    "CF.RESERVE k 100 NOCREATE EXPANSION": "needs a number",
    "CF.INSERT k CAPACITY 100000000 ITEMS a": "OOM CF.INSERT would allocate 128 MB",
    "CF.INSERTNX k CAPACITY 1000000000 ITEMS a": "limit is 512 MB",
    "CMS.INITBYDIM k 10000000 5": "OOM",
    "CMS.INITBYPROB k 0.00000001 0.01": "limit is 512 MB",
}
