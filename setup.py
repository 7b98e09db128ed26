"""The extension in cluster/native/, where it can be built. Everything else stands in pyproject.toml.

The compiler is tried before the extension is announced: a package without it is pure Python, and its wheel
fits every platform.
"""

import sys
import tempfile
from pathlib import Path

from setuptools import Distribution, setup

PROBE = "#include <Python.h>\n#include <pthread.h>\nint main(void) { return 0; }\n"
PYTHON_MIN = (3, 14)
LINKED_FOLDERS = ("cli", "cluster", "deploy", "examples", "scenarios")


def check_python() -> None:
    """Exit if this Python is too old. pip checks that only after the build script has failed on it."""
    if sys.version_info < PYTHON_MIN:
        sys.exit(
            "azimuth: needs Python {}.{} or newer, but this is Python {}.{}. ".format(
                *PYTHON_MIN, *sys.version_info
            )
            + "docs/operate/upgrade.md shows how to replace the Python of a virtual environment."
        )


def check_links() -> None:
    """Exit unless the links in src/azimuth lead to folders. Without them the package would have no code."""
    package = Path(__file__).parent / "src" / "azimuth"
    if broken := [name for name in LINKED_FOLDERS if not (package / name).is_dir()]:
        sys.exit(
            f"azimuth: in src/azimuth, these are not links to the top-level folders: {', '.join(broken)}. "
            "Clone with `git clone -c core.symlinks=true` on a file system with symbolic links, or install "
            "from a source distribution."
        )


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


check_python()
check_links()
missing = missing_tool()
if missing:
    print(f"azimuth: without the native path, nodes run as plain Python: {missing}", file=sys.stderr)
setup(cffi_modules=[] if missing else ["cluster/native/build.py:builder"])
