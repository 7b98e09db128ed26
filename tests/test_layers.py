"""The layer table of docs/internals/architecture.md, and what a pure package may not touch, held by walking
every import.

A breach is a sentence with file and line. The walk itself is tested on planted breaches at the end.
"""

import ast
import random
import re
from collections.abc import Iterable, Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

from azimuth.cli.sim.coverage.python_lines import IO_FOLDERS, PURE_PACKAGES

ROOT = Path(__file__).resolve().parent.parent
IO = tuple(f"cluster.{folder.replace('/', '.')}" for folder in IO_FOLDERS)
ADMIN_MESSAGES = "cluster.runtime.pb.admin_pb2"  # generated data classes, without gRPC
NEUTRAL = tuple(
    f"cluster.{name}"
    for name in (
        "types",
        "errors",
        "strict_toml",
        "ticks",
        "lua_files",
        "proof_keys",
        "version",
        "previous_release",
    )
)


def in_cluster(*names: str) -> tuple[str, ...]:
    return tuple(f"cluster.{name}" for name in names)


FEATURES = in_cluster("access", "archive", "backups", "changes", "migration", "search", "slot_moves")
# The pure code that runs in a node. The operator's pure code is in cluster/operations/ and beside each feature.
OPERATIONS = in_cluster("operations", "access.operations", "archive.operations", "slot_moves.operations")
PURE = (*in_cluster(*PURE_PACKAGES), *OPERATIONS)
IN_NODE = (*(it for it in PURE if it not in ("cluster.router", *OPERATIONS)), ADMIN_MESSAGES)
PROCESSES = (*PURE, "cluster.system", "cluster.runtime", *(f"{feature}.process" for feature in FEATURES))
COMMANDS = (*PROCESSES, "cluster.control", *(f"{feature}.commands" for feature in FEATURES))
PROOF = in_cluster("scenario", "sim")
# What every session needs of logins, at a node and at a router.
LOGINS = in_cluster("access.acl", "access.engine_users", "access.node_tokens", "access.tickets.protocol")
ROUTER = (
    *in_cluster("front", "forwarder", "engine.protocol", "shard.ledger", "shard.routing.slots"),
    *LOGINS,
)

# What each of our packages may import, besides itself and the neutral modules. A longer name counts first.
# The front needs two interfaces without behaviour: the topology's types and the Protocol of an engine.
LAYERS: dict[str, tuple[str, ...]] = {
    **dict.fromkeys(NEUTRAL, ()),
    "cluster.raft": (),
    "cluster.wal": ("cluster.raft",),
    "cluster.az": (),
    "cluster.engine": ("cluster.rdb",),
    "cluster.value_types": (),
    "cluster.rdb": ("cluster.value_types",),
    "cluster.shard": (
        *in_cluster("raft", "wal", "az", "engine", "rdb", "value_types"),
        *in_cluster("slot_moves.effects", "slot_moves.messages"),
    ),
    "cluster.front": (
        *in_cluster("shard.routing.slots", "shard.routing.health", "shard.routing.shard_map"),
        *in_cluster("shard.ledger", "shard.publications", "az.topology", "engine.protocol", "rdb"),
        *in_cluster("search.queries.definitions", "slot_moves.foreign_keys"),
        *LOGINS,
    ),
    "cluster.forwarder": (*in_cluster("front", "engine.protocol", "shard.ledger"), *LOGINS),
    "cluster.node": IN_NODE,
    **dict.fromkeys(FEATURES, IN_NODE),
    **{f"{feature}.process": PROCESSES for feature in FEATURES},
    **{f"{feature}.commands": COMMANDS for feature in FEATURES},
    **dict.fromkeys(OPERATIONS, (*PURE, ADMIN_MESSAGES)),
    "cluster.router": (*ROUTER, "cluster.access.router"),
    "cluster.access.router": (*ROUTER, "cluster.router"),
    "cluster.router.process": (*PROCESSES, "cluster.native"),
    "cluster.native": ("cluster.front", "cluster.engine.protocol", "cluster.shard.ledger"),
    "cluster.scenario": (*PURE, "cluster.sim.model"),
    "cluster.sim": (*PURE, *PROOF, "cluster.native", ADMIN_MESSAGES),
    # The native path speaks gRPC's bytes.
    "cluster.sim.native.peer_links": (*PURE, "cluster.sim", "cluster.native", "cluster.runtime.net.codec"),
    "cluster.sim.model": ("cluster.engine", "cluster.rdb"),
    "cluster.system": PURE,
    "cluster.runtime": (*PROCESSES, "cluster.native"),
    "cluster.control": COMMANDS,
    "cluster.live": (*COMMANDS, *PROOF, "cluster.native"),
    "cluster.service": (*COMMANDS, *PROOF, "cluster.live"),
    "cli": (*COMMANDS, *PROOF, *in_cluster("live", "service", "router.process")),
    # It compiles the extension with counters.
    "cli.sim.coverage": ("cli", *PROOF, "cluster.native"),
    "cluster": (),
}
# Importing a pure package gives no right to these parts of it.
NOT_INCLUDED = (*IO, *OPERATIONS)
# These import single modules of features, which must not bring the node with them.
BELOW_NODE = in_cluster("shard", "front", "forwarder", "router")

BANNED_IN_PURE = {
    "asyncio": "the shell drives, the core decides",
    "concurrent": "no threads",
    "datetime": "time is passed in",
    "fcntl": "no files",
    "glob": "no files",
    "grpc": "only cluster/runtime speaks gRPC",
    "io": "no files",
    "multiprocessing": "no processes",
    "os": "no files, no processes",
    "pathlib": "no files",
    "psutil": "no processes",
    "secrets": "chance is an rng argument",
    "select": "no sockets",
    "selectors": "no sockets",
    "shutil": "no files",
    "signal": "no processes",
    "socket": "no sockets",
    "ssl": "no sockets",
    "subprocess": "no processes",
    "tempfile": "no files",
    "threading": "no threads",
    "time": "time is passed in",
    "uuid": "chance is an rng argument",
    "uvloop": "the shell drives, the core decides",
}
FOREIGN = "somebody else's "  # with Azimuth installed, `cluster` is a package of the user's own
LUA_LOADERS = ("load_lua", "LuaTemplate")
BANNED_CALLS = {"open", "input", "print", "id", "hash"}  # hash() and id() differ from run to run


def module_name(path: Path, root: Path) -> str:
    parts = list(path.relative_to(root).with_suffix("").parts)
    if parts[-1] == "__init__":
        parts.pop()
    return ".".join(parts)


def ours(name: str) -> str:
    """`azimuth.cluster.raft` is called by its folder, as in the table."""
    if name.split(".")[0] in ("cluster", "cli"):
        return f"{FOREIGN}{name}"
    return name.removeprefix("azimuth.")


def within(module: str, package: str) -> bool:
    return module == package or module.startswith(package + ".")


def within_any(module: str, packages: Iterable[str]) -> bool:
    return any(within(module, package) for package in packages)


def layer_of(module: str) -> str:
    return max((layer for layer in LAYERS if within(module, layer)), key=len)


def is_pure(module: str) -> bool:
    return within_any(module, (*PURE, "cluster.sim.model")) and not within_any(module, IO)


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Like `ast.walk`, but faster because it skips expressions."""
    for block in ("body", "orelse", "finalbody", "handlers", "cases"):
        for inner in getattr(node, block, ()):
            yield inner
            yield from statements(inner)


def imports(tree: ast.Module, module: str, *, package: bool) -> Iterator[tuple[int, str]]:
    """Every module that is imported anywhere in the file, relative imports made absolute."""
    for node in statements(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, ours(alias.name)
        elif isinstance(node, ast.ImportFrom):
            base = ours(node.module or "")
            if node.level:
                parents = module.split(".")
                kept = parents[: len(parents) - node.level + package]
                base = ".".join([*kept, *([node.module] if node.module else [])])
            for alias in node.names:
                if (base, alias.name) == ("io", "BytesIO"):  # a buffer in memory, not a file
                    continue
                # `from cluster.raft import messages` imports a module, `from cluster.raft import RaftNode`
                # a name: either lies within what the table says of cluster.raft.
                yield (
                    node.lineno,
                    f"{base}.{alias.name}" if base.split(".")[0] in ("cluster", "cli") else base,
                )


def may_import(module: str, target: str) -> bool:
    layer = layer_of(module)
    allowed = (*NEUTRAL, *LAYERS[layer], *([] if layer == "cluster" else [layer]))
    if within_any(target, NOT_INCLUDED):
        allowed = tuple(name for name in allowed if within_any(name, NOT_INCLUDED))
    return within_any(target, allowed)


def import_breaches(module: str, where: str, tree: ast.Module, *, package: bool) -> Iterator[str]:
    for line, target in imports(tree, module, package=package):
        top = target.split(".")[0]
        if target.startswith(FOREIGN):
            yield f"{where}:{line}: {target}: ours begins with azimuth."
        elif top == "cluster" or top == "cli":
            if not may_import(module, target):
                yield f"{where}:{line}: {layer_of(module)} may not import {target}"
        elif is_pure(module) and top in BANNED_IN_PURE:
            yield f"{where}:{line}: {module} is pure and may not import {top} ({BANNED_IN_PURE[top]})"


def call_breaches(where: str, tree: ast.Module) -> Iterator[str]:
    """In a pure package: module-level random functions, and built-ins that reach outside or differ by run."""
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module == "random":
            for alias in node.names:
                if alias.name != "Random":
                    yield f"{where}:{node.lineno}: random.{alias.name} shares one state; pass an rng"
        elif isinstance(node, ast.Attribute):
            if isinstance(node.value, ast.Name) and node.value.id == "random" and node.attr != "Random":
                yield f"{where}:{node.lineno}: random.{node.attr} shares one state; pass an rng"
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
            if node.func.id in BANNED_CALLS:
                yield f"{where}:{node.lineno}: {node.func.id}() has no place in a pure package"
            elif node.func.id == "Random" and not node.args and not node.keywords:
                yield f"{where}:{node.lineno}: Random() without a seed draws one from the system"


def late_load_breaches(where: str, tree: ast.Module) -> Iterator[str]:
    """In a pure package: Lua files that a function loads. They may be read only during the import."""
    functions = (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.Lambda))
    for node in (inner for function in functions for inner in ast.walk(function)):
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") in LUA_LOADERS:
            yield f"{where}:{node.lineno}: a pure package loads Lua files only at module level"


def node_breaches(graph: dict[str, set[str]]) -> Iterator[str]:
    """Find the modules through which a layer below the node would load it."""
    pending = [module for module in graph if is_pure(module) and within_any(module, BELOW_NODE)]
    seen = set(pending)
    while pending:
        module = pending.pop()
        for target in sorted(graph.get(module, set()) - seen):
            if within(target, "cluster.node"):
                yield f"{module} is used below the node, and may not import {target}"
            else:
                seen.add(target)
                pending.append(target)


def cycle_breaches(graph: dict[str, set[str]]) -> Iterator[str]:
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        yield f"import cycle: {', '.join(sorted(set(error.args[1])))}"


def breaches(root: Path) -> list[str]:
    found: list[str] = []
    imported: dict[str, set[str]] = {}
    for top in ("cluster", "cli"):
        for path in sorted((root / top).rglob("*.py")):
            if path.is_relative_to(root / "cluster" / "runtime" / "pb"):
                continue
            module = module_name(path, root)
            where = str(path.relative_to(root))
            source = path.read_text(encoding="utf-8")
            tree = ast.parse(source, where)
            package = path.name == "__init__.py"
            found += import_breaches(module, where, tree, package=package)
            if is_pure(module):
                found += call_breaches(where, tree)
                if any(name in source for name in LUA_LOADERS):  # the walk is slow
                    found += late_load_breaches(where, tree)
            imported[module] = {name for _, name in imports(tree, module, package=package)}
    graph = {
        module: {name if name in imported else name.rpartition(".")[0] for name in names} - {module}
        for module, names in imported.items()
    }
    return [*found, *node_breaches(graph), *cycle_breaches(graph)]


@pytest.mark.ci
def test_no_layer_imports_what_it_may_not_and_pure_packages_stay_pure() -> None:
    assert breaches(ROOT) == []


def test_every_package_has_its_line_in_the_table() -> None:
    packages = {
        f"cluster.{path.stem}"
        for path in (ROOT / "cluster").iterdir()
        if (path.is_dir() and any(path.glob("*.py"))) or (path.suffix == ".py" and path.stem != "__init__")
    }
    assert packages - set(LAYERS) == set()


def test_the_manuals_table_names_every_layer() -> None:
    page = (ROOT / "docs/internals/architecture.md").read_text(encoding="utf-8")
    table = page.partition("# Layers\n")[2].partition("\n|")[2].partition("\n\n")[0]
    first_column = " ".join(row.split("|")[1] for row in table.splitlines()[2:])
    for layer in LAYERS:
        # One row describes the parts of the same name in all features.
        path = (layer.rpartition(".")[2] if layer.rpartition(".")[0] in FEATURES else layer).replace(".", "/")
        if layer != "cluster":
            assert f"`{path}" in first_column, f"{layer} is not in the layer table"


@pytest.mark.parametrize("package", [*FEATURES, "cluster.scenario", "cluster.system"])
def test_reading_order_names_every_file_of_its_folder_and_no_other(package: str) -> None:
    for index in (ROOT / package.replace(".", "/")).rglob("__init__.py"):
        named = set(re.findall(r"(?<![\w/])\w+(?:\.py\b|/(?!\w))", index.read_text(encoding="utf-8")))
        present = {path.name for path in index.parent.glob("[a-z]*.py")}
        present |= {f"{path.parent.name}/" for path in index.parent.glob("*/__init__.py")}
        if named or index.parent.parent.name == "cluster":  # a small subfolder needs no order
            assert named == present, index


def test_the_runtime_holds_only_what_a_node_process_loads() -> None:
    paths = [path for path in (ROOT / "cluster" / "runtime").rglob("*.py") if "pb" not in path.parts]
    imported = {
        prefix
        for path in (*paths, *(ROOT / "cluster").glob("*/process/*.py"))
        for _, name in imports(ast.parse(path.read_bytes()), module_name(path, ROOT), package=False)
        for prefix in (name, name.rpartition(".")[0])
    }
    modules = {module_name(path, ROOT) for path in paths if path.stem != "__init__"}
    programs = {"main", "async_node", "fork_server", "guard"}  # each becomes a node, or its engine
    assert modules - imported <= {f"cluster.runtime.{name}" for name in programs}


PLANTED = {
    "cluster/raft/node.py": ("import time", "cluster.raft.node is pure and may not import time"),
    "cluster/raft/log.py": (
        "from azimuth.cluster.shard.routing.slots import key_slot",
        "cluster.raft may not import cluster.shard",
    ),
    "cluster/raft/deep.py": ("def f():\n    import os.path", "deep is pure and may not import os"),
    "cluster/az/plan.py": ("import random\nrandom.shuffle([1])", "random.shuffle shares one state"),
    "cluster/az/draw.py": ("from random import choice", "random.choice shares one state"),
    "cluster/az/seed.py": ("from random import Random\nRandom()", "Random() without a seed"),
    "cluster/shard/replica.py": (
        "from ..runtime import wal",
        "cluster.shard may not import cluster.runtime.wal",
    ),
    "cluster/shard/__init__.py": ("from .. import front", "cluster.shard may not import cluster.front"),
    "cluster/shard/order.py": ("sorted([1], key=lambda x: hash(x))", "hash() has no place in a pure package"),
    "cluster/front/session/session.py": (
        "from azimuth.cluster.shard import replica",
        "may not import cluster.shard.replica",
    ),
    "cluster/front/dump.py": ("open('x')", "open() has no place in a pure package"),
    "cluster/front/late.py": ("def f(): load_lua(__file__, 'x.lua')", "Lua files only at module level"),
    "cluster/front/both.py": ("import socket as s, grpc", "both is pure and may not import grpc"),
    "cluster/sim/model/engine.py": ("from azimuth.cluster import raft", "may not import cluster.raft"),
    "cluster/archive/writer.py": ("import os", "writer is pure and may not import os"),
    "cluster/archive/plan.py": (
        "from azimuth.cluster.archive.commands import store",
        "cluster.archive may not import cluster.archive.commands.store",
    ),
    "cluster/node/admin.py": (
        "from azimuth.cluster.slot_moves.operations import move_slots",
        "cluster.node may not import cluster.slot_moves.operations",
    ),
    "cluster/backups/process/daily_snapshot.py": (
        "from azimuth.cluster.backups.commands import create",
        "cluster.backups.process may not import cluster.backups.commands.create",
    ),
    "cluster/runtime/health.py": (
        "from azimuth.cluster.control import launcher",
        "cluster.runtime may not import cluster.control.launcher",
    ),
    "cluster/node/node.py": (
        "from azimuth.cluster.runtime.storage.wal_thread import Wal",
        "cluster.node may not import cluster.runtime.storage",
    ),
    "cluster/runtime/main.py": (
        "import azimuth.cluster.sim.kernel.clock",
        "cluster.runtime may not import cluster.sim.kernel",
    ),
    "cluster/sim/net.py": (
        "from azimuth.cluster.runtime import main",
        "cluster.sim may not import cluster.runtime.main",
    ),
    "cluster/control/local/up.py": (
        "from azimuth.cluster.live import links",
        "cluster.control may not import cluster.live.links",
    ),
    "cluster/sim/faults/basic.py": (
        "import azimuth.cluster.live.faults.proxy",
        "cluster.sim may not import cluster.live.faults",
    ),
    "cluster/live/old.py": ("from cluster.raft import log", "somebody else's cluster.raft"),
    "cluster/types.py": ("from azimuth.cluster import raft", "cluster.types may not import cluster.raft"),
}


@pytest.mark.parametrize("name", sorted(PLANTED))
def test_planted_breach_is_found(name: str, tmp_path: Path) -> None:
    source, expected = PLANTED[name]
    file = tmp_path / name
    file.parent.mkdir(parents=True)
    file.write_text(source)
    found = breaches(tmp_path)
    assert found, f"{name}: nothing was found"
    assert any(expected in breach for breach in found), found


CLEAN = {
    "cluster/raft/node.py": "import random\nfrom azimuth.cluster.types import Term\ndef f(rng: random.Random): ...",
    "cluster/shard/replica.py": "from azimuth.cluster.raft.messages import Entry\nfrom . import slots",
    "cluster/front/lanes/lane.py": "from azimuth.cluster.engine.protocol import Engine\nfrom azimuth.cluster.shard.routing import slots",
    "cluster/runtime/main.py": "import os, time, asyncio\nfrom azimuth.cluster.node import Node\nopen('x')",
    "cluster/live/faults/links.py": "import socket\nfrom azimuth.cluster.control import up\nfrom azimuth.cluster.sim import history",
    "cli/main.py": "from azimuth.cluster.runtime.config import load\nfrom azimuth.cluster.live.faults.links import Links",
}


@pytest.mark.parametrize(
    "back",
    ["def f(): import azimuth.cli.a", "if TYPE_CHECKING: from azimuth.cli.a import A", "from . import a"],
)
def test_an_import_cycle_is_found(tmp_path: Path, back: str) -> None:
    (tmp_path / "cli").mkdir()
    (tmp_path / "cli" / "a.py").write_text("from azimuth.cli.b import f")
    (tmp_path / "cli" / "b.py").write_text(back)
    assert breaches(tmp_path) == ["import cycle: cli.a, cli.b"]


def test_a_feature_may_not_bring_the_node_into_the_front(tmp_path: Path) -> None:
    for name, source in {
        "front/session.py": "from azimuth.cluster.access.acl import User",
        "access/acl.py": "from azimuth.cluster.node.part import Part",
    }.items():
        (tmp_path / "cluster" / name).parent.mkdir(parents=True)
        (tmp_path / "cluster" / name).write_text(source)
    assert breaches(tmp_path) == [
        "cluster.access.acl is used below the node, and may not import cluster.node.part"
    ]


def test_what_is_allowed_passes(tmp_path: Path) -> None:
    for name in random.Random(1).sample(sorted(CLEAN), len(CLEAN)):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(CLEAN[name])
    assert breaches(tmp_path) == []
