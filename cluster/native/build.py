"""The cffi build script for the `_native` extension, which exposes the declarations in include/ to Python."""

import re
from pathlib import Path

from cffi import FFI

# Each header comes after those that it includes.
HEADERS = ("bytes", "order", "multiplex", "commands", "scripts", "uncommitted", "openssl", "tls", "encrypt",
           "ledger", "messages", "sharding", "zone_reads", "client_record", "client", "lane", "upstream",
           "reply_cache", "admission", "opening", "front", "forward", "proxy", "log", "disk", "faults",
           "system", "thread", "memory_system", "buffer_limits")  # fmt: skip
CALLBACKS = 'extern "Python" int64_t call_inline_core(void *, OwnerCall, const char *, size_t, uint64_t);'
PREAMBLE = """
#include "faults.h"
#include "memory_system.h"
#include "openssl.h"
#include "system.h"
#include "thread.h"
/* Calls are short and keep the GIL. The caller holds the data thread's lock, so releasing the GIL would make
   that thread wait for the interpreter too. */
#undef Py_BEGIN_ALLOW_THREADS
#undef Py_END_ALLOW_THREADS
#define Py_BEGIN_ALLOW_THREADS
#define Py_END_ALLOW_THREADS
"""


def declarations(header: Path) -> str:
    """Return the header's declarations for cffi, without preprocessor directives, conditional sections,
    function bodies and fields of the system's types."""
    text = re.sub(r"(?ms)^#if.*?^#endif", "", header.read_text(encoding="utf-8"))
    text = re.sub(r"(?m)^#.*", "", text)
    text = re.sub(r"(?m)^static inline (.*?) \{(?:.+|(?:\n .*)+\n\})", r"\1;", text)
    return re.sub(r"(?m)^ +(pthread_|struct pollfd ).*", "...;", text)


def builder(sources: Path = Path("cluster/native")) -> FFI:
    ffi = FFI()
    ffi.cdef("".join(declarations(sources / "include" / f"{name}.h") for name in HEADERS) + CALLBACKS)
    ffi.set_source(
        "azimuth.cluster.native._native",
        PREAMBLE,
        sources=sorted(map(str, sources.glob("c/*.c"))),
        depends=sorted(map(str, sources.glob("include/*.h"))),
        include_dirs=[str(sources / "include")],
        # A vector load of two fields that were just stored one by one makes the processor wait.
        extra_compile_args=["-std=gnu11", "-O2", "-fno-tree-slp-vectorize", "-Wall", "-fvisibility=hidden"],
        optional=True,
        py_limited_api=False,
    )
    return ffi
