"""The cffi build script for the `_native` extension, which exposes the declarations in include/ to Python."""

import ctypes
import os
import re
import shlex
import subprocess
import sysconfig
import tempfile
from pathlib import Path

from cffi import FFI

# Each header comes after those that it includes.
HEADERS = ("bytes", "order", "multiplex", "commands", "scripts", "uncommitted", "openssl", "tls", "encrypt",
           "ledger", "messages", "sharding", "zone_reads", "client_record", "client", "lane", "upstream",
           "reply_cache", "admission", "opening", "front", "forward", "proxy", "log", "disk", "faults",
           "system", "thread", "memory_system", "buffer_limits", "lzf")  # fmt: skip
# Each of these is used if the compiler and its linker support it.
OPTIMIZATIONS = (
    "-flto=auto",  # each command passes through small functions in a dozen files
    "-mstringop-strategy=libcall",  # `rep stos` is slow for the record of one command
    "-fno-tree-slp-vectorize",  # a vector load of fields that were just stored makes the processor wait
)
CALLBACKS = 'extern "Python" int64_t call_inline_core(void *, OwnerCall, const char *, size_t, uint64_t);'
PREAMBLE = """
#include "faults.h"
#include "lzf.h"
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


def is_supported(flag: str) -> bool:
    """Return whether a shared library can be built with `flag` and the environment's tools and flags."""
    compiler = os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc"
    linker = os.environ.get("LDSHARED") or f"{compiler} -shared"
    flags = " ".join(os.environ.get(name, "") for name in ("CFLAGS", "ARCHFLAGS"))
    with tempfile.TemporaryDirectory() as directory:
        source, compiled, library = (Path(directory, f"probe.{suffix}") for suffix in ("c", "o", "so"))
        source.write_text("int exported_function(void) { return 0; }\n", encoding="utf-8")
        steps = (
            (f"{compiler} {flags} -Werror -fPIC -c", source, compiled),
            (f"{linker} {flags} {os.environ.get('LDFLAGS', '')}", compiled, library),
        )
        try:
            for command, given, made in steps:
                subprocess.run(
                    [*shlex.split(command), flag, given, "-o", made], capture_output=True, check=True
                )
            # A linker that does not know the compiler's format for -flto may succeed, and leave the code out.
            return hasattr(ctypes.CDLL(str(library)), "exported_function")
        except OSError, subprocess.CalledProcessError:
            return False


def builder(sources: Path = Path("cluster/native")) -> FFI:
    optimizations = ["-O3", *filter(is_supported, OPTIMIZATIONS)]
    ffi = FFI()
    ffi.cdef("".join(declarations(sources / "include" / f"{name}.h") for name in HEADERS) + CALLBACKS)
    ffi.set_source(
        "azimuth.cluster.native._native",
        PREAMBLE,
        sources=sorted(map(str, sources.glob("c/*.c"))),
        depends=sorted(map(str, sources.glob("include/*.h"))),
        include_dirs=[str(sources / "include")],
        extra_compile_args=["-std=gnu11", *optimizations, "-Wall", "-fvisibility=hidden"],
        extra_link_args=optimizations,
        optional=True,
        py_limited_api=False,
    )
    return ffi
