"""The extension in cluster/native/, where it can be built. Everything else stands in pyproject.toml.

The compiler is tried before the extension is announced: a package without it is pure Python, and its wheel
fits every platform.
"""

import sys
import tempfile
from pathlib import Path

from setuptools import Distribution, setup

PROBE = "#include <Python.h>\n#include <pthread.h>\nint main(void) { return 0; }\n"


def missing_tool() -> str:
    """Why C cannot be compiled here; "" if it can."""
    build = Distribution().get_command_obj("build_ext")
    build.extensions = []
    build.ensure_finalized()
    with tempfile.TemporaryDirectory() as directory:
        source = Path(directory, "probe.c")
        source.write_text(PROBE, encoding="utf-8")
        try:
            from setuptools._distutils.ccompiler import new_compiler
            from setuptools._distutils.sysconfig import customize_compiler

            compiler = new_compiler()
            customize_compiler(compiler)
            compiler.compile([str(source)], output_dir=directory, include_dirs=build.include_dirs)
        except Exception as error:  # each compiler has its own
            return str(error).splitlines()[0]
    return ""


missing = missing_tool()
if missing:
    print(f"azimuth: without the native path, nodes run as plain Python: {missing}", file=sys.stderr)
setup(cffi_modules=[] if missing else ["cluster/native/build.py:builder"])
