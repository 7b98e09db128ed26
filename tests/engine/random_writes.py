"""Random instances of every write command, on a few small keys, with many ties and short expiry times."""

import random
import re
import time

# A template's `<name>` is replaced from CHOICES, `[…]` is optional, and `{…}` stands one to four times.
CHOICES = {
    "string": ["@s1", "@s2", "@w:a", "@w:b"],
    "hash": ["@h:a", "@h:a", "@h:b"],
    "list": ["@l1", "@l2"],
    "set": ["@e1", "@e2"],
    "zset": ["@z1", "@z2"],
    "geo": ["@g1"],
    "hll": ["@p1", "@p2"],
    "stream": ["@x1"],
    "key": ["<string>", "<hash>", "<hash>", "<list>", "<set>", "<zset>", "<stream>", "<out>"],
    "sortable": ["<set>", "<zset>", "<list>"],
    "scored": ["<set>", "<zset>", "<zset>"],
    "out": ["@out1", "@out2"],
    "field": list("abc"),
    "member": [*"abcdefghijkl", "1", "2", "B"],
    "int": ["0", "1", "2", "3", "-1", "-2", "7", "100"],
    "count": ["1", "2", "3", "5"],
    "float": ["0.1", "0.2", "0.3", "1e16", "-1e16", "1", "1", "2"],
    "ms": ["1", "1", "1", "100000"],
    "at": ["1", "<soon>", "<soon>", "99999999999999"],
    "seconds": ["0", "1000"],
    "expiry": ["PX <ms>", "px <ms>", "PXAT <at>", "EX 1000"],
    "if": ["NX", "XX", "GT", "LT"],
    "fields": ["FIELDS 1 <field>", "FIELDS 2 <field> <field>", "fields 3 <field> <field> <field>"],
    "pairs": ["FIELDS 1 <field> <int>", "FIELDS 2 <field> <int> <field> <int>"],
    "side": ["LEFT", "RIGHT"],
    "end": ["MIN", "MAX"],
    "lex": ["-", "+", "(<member>", "(<member>", "\\x5b<member>"],
    "pattern": ["@w:*", "@h:*-\\x3e<field>", "@none:*", "nosort", "#"],
    "sources": ["2 <scored> <scored> [WEIGHTS <float> <float>]", "3 <scored> <scored> <scored>"],
    "aggregate": ["AGGREGATE SUM", "AGGREGATE MIN", "AGGREGATE MAX"],
    "place": ["13 52", "13 52", "13.1 52", "12.9 52", "13 52.1"],
    "nearest": ["COUNT <count>", "COUNT <count> ANY", "COUNT <count> DESC", "COUNT <count> ANY ASC"],
    "id": ["0", "1-0", "2-0", "3-0", "5-0", "8-0"],
    "trim": ["MAXLEN <int>", "MAXLEN ~ <int> [LIMIT <count>]", "MINID <id>", "MINID ~ <id> [LIMIT <count>]"],
    "consumer": ["c1", "c2", "c3"],
}
SETUP = [
    "MSET @s1 1 @w:a x @w:b x @w:c x @w:d y @w:e y",
    "HSET @h:a a 1 b 2 [c 3]",
    "HSET @h:b a 3 [b 2]",
    "PEXPIRE <hash> 900000",
    "RPUSH @l1 a b c d {<member>}",
    "SADD @e1 a b c d e f g h {<member>}",
    "SADD @e2 {<member>}",
    "ZADD @z1 {<float> <member>} {<float> <member>} {<float> <member>} {<float> <member>}",
    "ZADD @z2 0 a 0 b 0 c {0 <member>}",
    "GEOADD @g1 13 52 a {<place> <member>} {<place> <member>}",
    "PFADD @p1 {<member>}",
    *[f"XADD @x1 {number}-0 f v" for number in range(1, 9)],
    "XGROUP CREATE @x1 g 0",
    "XREADGROUP GROUP g c1 COUNT 3 STREAMS @x1 >",
]
KEYS = [
    "COPY <key> <key> [REPLACE]", "COPY <hash> <hash> REPLACE", "COPY <hash> <out> [DB 1]", "DEL {<key>}",
    "UNLINK <key>", "RENAME <key> <key>", "RENAMENX <key> <key>", "MOVE <key> 1", "PERSIST <key>",
    "EXPIRE <key> <seconds> [<if>]", "PEXPIRE <key> <ms> [<if>]", "PEXPIREAT <key> <at> [<if>]",
    "EXPIREAT <key> 99999999999", "RESTORE <key> <ms> <dump> [REPLACE]", "RESTORE <hash> 0 <dump> REPLACE",
    "RESTORE <key> <at> <dump> ABSTTL [REPLACE]", "RESTORE-ASKING <key> <ms> <dump> [REPLACE]",
]  # fmt: skip
GROUPS = {
    "strings": [
        "SET <string> <int> [<expiry>] [NX] [GET]", "SET <string> <int> [KEEPTTL] [XX]",
        "SET <string> <int> IFEQ <int> [<expiry>]", "DELIFEQ <string> <int>", "SETNX <string> <int>",
        "SETEX <string> 1000 <int>", "PSETEX <string> <ms> <int>", "GETSET <string> <int>", "GETDEL <string>",
        "GETEX <string> <expiry>", "GETEX <string> PERSIST", "MSET {<string> <int>}",
        "MSETNX {<string> <int>}", "MSETEX 2 <string> <int> <string> <int> [NX] [<expiry>]",
        "MSETEX 1 <string> <int> [XX] KEEPTTL", "APPEND <string> <int>", "SETRANGE <string> <count> <int>",
        "INCR <string>", "DECR <string>", "INCRBY <string> <int>", "DECRBY <string> <int>",
        "INCRBYFLOAT <string> <float>", "SETBIT <string> <count> 1", "BITOP XOR <string> {<string>}",
        "BITFIELD <string> INCRBY u4 <count> <int>", "PFADD <hll> {<member>}", "PFCOUNT {<hll>}",
        "PFMERGE <hll> {<hll>}", "PEXPIRE <hll> <ms>",
    ],
    "hashes": [
        "HSET <hash> {<field> <int>}", "HMSET <hash> <field> <int>", "HSETNX <hash> <field> <int>",
        "HINCRBY <hash> <field> <int>", "HINCRBYFLOAT <hash> <field> <float>", "HDEL <hash> {<field>}",
        "HGETDEL <hash> <fields>", "HPERSIST <hash> <fields>", "HGETEX <hash> <expiry> <fields>",
        "HGETEX <hash> PERSIST <fields>", "HPEXPIRE <hash> <ms> [<if>] <fields>",
        "HEXPIRE <hash> <seconds> [<if>] <fields>", "HPEXPIREAT <hash> <at> [<if>] <fields>",
        "HEXPIREAT <hash> 99999999999 [<if>] <fields>", "HSETEX <hash> [FNX] [<expiry>] <pairs>",
        "HSETEX <hash> [fnx] [KEEPTTL] <pairs>", "HSETEX <hash> [fxx] [nx] [<expiry>] <pairs>",
        "HSETEX <hash> [XX] [FXX] KEEPTTL <pairs>", "PEXPIRE <hash> 100000", "COPY <hash> <hash> REPLACE",
    ],
    "lists": [
        "LPUSH <list> {<member>}", "RPUSH <list> <member>", "LPUSHX <list> <member>",
        "RPUSHX <list> <member>", "LPOP <list> [<count>]", "RPOP <list> [<count>]",
        "LINSERT <list> BEFORE <member> <member>", "LSET <list> <int> <member>", "LREM <list> <int> <member>",
        "LTRIM <list> <int> <int>", "LMOVE <list> <list> <side> <side>", "RPOPLPUSH <list> <list>",
        "LMPOP 2 <list> <list> <side> [COUNT <count>]", "BLPOP <list> <list> 0.001", "BRPOP <list> 0.001",
        "BLMOVE <list> <list> <side> <side> 0.001", "BRPOPLPUSH <list> <list> 0.001",
        "BLMPOP 0.001 2 <list> <list> <side>",
    ],
    "sets": [
        "SADD <set> {<member>}", "SREM <set> {<member>}", "SPOP <set> [<count>]",
        "SMOVE <set> <set> <member>", "SINTERSTORE <set> {<set>}", "SUNIONSTORE <set> {<set>}",
        "SDIFFSTORE <set> {<set>}",
    ],
    "sorting": [
        "SORT <sortable> [BY <pattern>] [LIMIT <int> <int>] [GET <pattern>] [DESC] [ALPHA] STORE <out>",
        "SORT <sortable> STORE <sortable> by <pattern> alpha [LIMIT <int> <count>] [get # get <pattern>]",
        "LMOVE <out> <list> <side> <side>",
    ],
    "sorted sets": [
        "ZADD <zset> [<if>] {<float> <member>}", "ZADD <zset> INCR <float> <member>",
        "ZINCRBY <zset> <float> <member>", "ZREM <zset> {<member>}", "ZPOPMIN <zset> [<count>]",
        "ZPOPMAX <zset> [<count>]", "BZPOPMIN <zset> <zset> 0.001", "BZPOPMAX <zset> 0.001",
        "ZMPOP 2 <zset> <zset> <end> [COUNT <count>]", "BZMPOP 0.001 1 <zset> <end>",
        "ZREMRANGEBYRANK <zset> <int> <int>", "ZREMRANGEBYSCORE <zset> <float> <float>",
        "ZREMRANGEBYLEX <zset> <lex> <lex>", "ZRANGESTORE <out> <zset> <int> <int> [REV]",
        "ZRANGESTORE <out> <zset> <float> <float> BYSCORE [REV] [LIMIT <int> <int>]",
        "ZRANGESTORE <out> <zset> <lex> <lex> BYLEX [REV] [LIMIT <int> <int>]",
        "ZRANGESTORE <zset> <zset> <lex> <lex> bylex", "ZUNIONSTORE <out> <sources> [<aggregate>]",
        "ZINTERSTORE <out> <sources> [<aggregate>]", "ZDIFFSTORE <out> 2 <scored> <scored>",
    ],
    "places": [
        "GEOADD <geo> {<place> <member>}", "GEORADIUS <geo> <place> 50 km [<nearest>] STORE <out>",
        "GEORADIUSBYMEMBER <geo> a 50 km [<nearest>] STOREDIST <out>",
        "GEOSEARCHSTORE <out> <geo> FROMLONLAT <place> BYBOX 50 50 km [<nearest>] [STOREDIST]",
    ],
    "streams": [
        "XADD <stream> [NOMKSTREAM] [<trim>] * f v", "XTRIM <stream> <trim>", "XDEL <stream> {<id>}",
        "XACK <stream> g {<id>}", "XSETID <stream> 9-0 [ENTRIESADDED 20]",
        "XREADGROUP GROUP g <consumer> [COUNT <count>] [NOACK] STREAMS <stream> >",
        "XREADGROUP GROUP g <consumer> [COUNT <count>] STREAMS <stream> <id>",
        "XCLAIM <stream> g <consumer> <int> {<id>} [FORCE] [JUSTID] [RETRYCOUNT <count>] [LASTID <id>]",
        "XAUTOCLAIM <stream> g <consumer> <int> <id> [COUNT <count>] [JUSTID]",
        "XGROUP CREATE <stream> g <id> [MKSTREAM]", "XGROUP SETID <stream> g <id> [ENTRIESREAD <count>]",
        "XGROUP SETID <stream> g $", "XGROUP DESTROY <stream> g",
        "XGROUP CREATECONSUMER <stream> g <consumer>", "XGROUP DELCONSUMER <stream> g <consumer>",
    ],
}  # fmt: skip
EXPIRE_FIELDS = "HPEXPIRE <hash> 1 <fields>"


def expand(template: str, prefix: str, rng: random.Random) -> list[bytes]:
    """Return one command that fits the template. Keys begin with `prefix`; `<dump>` is left to the caller."""

    def replace(found: re.Match[str]) -> str:
        inner = found[0][1:-1]
        if found[0][0] == "[":
            return inner if rng.random() < 0.5 else ""
        if found[0][0] == "{":
            return " ".join([inner] * rng.randint(1, 4))
        return str(time.time_ns() // 10**6 + 2) if inner == "soon" else rng.choice(CHOICES[inner])

    count = 1
    while count:
        template, count = re.subn(r"\[[^\[\]]*\]|\{[^{}]*\}|<(?!dump)\w+>", replace, template)
    return template.replace("@", prefix).replace("\\x5b", "[").replace("\\x3e", ">").encode().split()
