"""Checks the manual against the code.

Generated parts must be current, links must resolve, and every command, error, message, exit code, file and
function that a page names must exist. The redis-py example runs against a server that drops connections.
"""

import ast
import importlib
import importlib.util
import re
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from azimuth.cluster import errors
from azimuth.cluster.errors import Outcome, ReplyError
from azimuth.cluster.raft.config import RaftConfig
from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.system.config import KEYS, load
from tests.live.clients.faulty_node import FakeNode, in_turn

ROOT = Path(__file__).resolve().parent.parent
DOCUMENTS = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("scenarios/*.md")])
DECISION_PARTS = [
    "Context",
    "Decision",
    "Alternatives",
    "How we would notice that we were wrong",
]


def text_of(name: str) -> str:
    return (ROOT / name).read_text(encoding="utf-8")


def without_code(text: str) -> str:
    return re.sub(r"^```.*?^```$", "", text, flags=re.M | re.S)


def code_spans(text: str) -> list[str]:
    return re.findall(r"`([^`\n]+)`", without_code(text))


def table_rows(text: str, heading: str) -> list[list[str]]:
    """Return the cells of the first table below a heading, without the header row."""
    part = text[text.index(f"# {heading}\n") :]
    lines = [
        line for line in part[part.index("\n|") + 1 :].split("\n\n")[0].splitlines() if line.startswith("|")
    ]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines[2:]]


def slug(heading: str) -> str:
    """Return the anchor that GitHub generates for a heading."""
    plain = re.sub(r"[^\w\- ]", "", heading.strip().lower())
    return plain.replace(" ", "-")


def anchors_of(document: Path) -> list[str]:
    """Return the anchors of all headings in `document`."""
    headings = re.findall(r"^#+ (.+)$", without_code(document.read_text(encoding="utf-8")), re.M)
    return [slug(heading) for heading in headings]


def load_script(name: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(f"azimuth_{name}", ROOT / "docs" / f"{name}.py")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


# -- diagrams and links ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "document", [f"docs/reference/{page}.md" for page in ("protocol", "cli", "configuration")]
)
def test_generated_parts_are_up_to_date(document: str) -> None:
    text = text_of(document)
    assert load_script("generated").with_parts(document, text) == text, (
        "run: python docs/generated.py --write"
    )


def test_every_state_is_explained() -> None:
    from azimuth.cluster.shard.replica_host import Serving

    rows = table_rows(text_of("docs/reference/protocol.md"), "Serving states")
    assert [row[0] for row in rows] == [serving.value for serving in Serving]


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_resolve(document: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", without_code(document.read_text(encoding="utf-8"))):
        if re.match(r"[a-z]+:", target):
            continue
        name, _, anchor = target.partition("#")
        found = (document.parent / name).resolve() if name else document
        assert found.exists(), f"{target} does not exist"
        if anchor:
            assert anchor in anchors_of(found), f"{target}: no such heading"


def test_every_excuse_of_the_simulator_is_a_limit_on_the_page_of_guarantees() -> None:
    limits = re.findall(r"\]\(([^)]+#[^)]+)\)", text_of("docs/guarantees.md"))
    limits += [f"guarantees.md#{anchor}" for anchor in anchors_of(ROOT / "docs/guarantees.md")]
    for excuse in Excuse:
        assert excuse.section in limits, f"{excuse.name}: guarantees.md must state and link {excuse.section}"


def test_every_page_is_in_the_index_and_in_the_site_navigation() -> None:
    pages = [path.relative_to(ROOT / "docs").as_posix() for path in ROOT.glob("docs/**/*.md")]
    assert pages
    for page in pages:
        if page != "README.md" and "decisions/0" not in page:
            assert f"({page})" in text_of("docs/README.md"), page
            assert page in text_of("mkdocs.yml"), page


def test_every_feature_page_has_a_test_on_real_nodes() -> None:
    pages = {f"{part}/{path.stem}" for part in ("use", "operate") for path in ROOT.glob(f"docs/{part}/*.md")}
    sources = "".join(path.read_text(encoding="utf-8") for path in ROOT.glob("tests/**/test_*.py"))
    tested = set(re.findall(r'mark\.feature\("([^"]+)"\)', sources))
    # These two describe nothing that a real node does.
    assert pages - tested == {"use/property-tests", "operate/sizing"}


def test_every_decision_has_its_parts_and_is_listed() -> None:
    listed = text_of("docs/internals/decisions/README.md")
    records = sorted(ROOT.glob("docs/internals/decisions/[0-9]*.md"))
    assert records
    for record in records:
        text = record.read_text(encoding="utf-8")
        title = text.splitlines()[0].removeprefix("# ")
        assert title.startswith(f"{int(record.name[:3])}. ")
        assert f"[{title}]({record.name})" in listed
        assert re.findall(r"^## (.+)$", text, re.M) == DECISION_PARTS, record.name


# -- what documents name, exists ---------------------------------------------------------------------------


def members_of(name: str, sources: list[str]) -> Iterator[str]:
    """Yield the methods and attributes of the classes called `name`, by parsing `sources`."""
    for source in sources:
        for node in ast.parse(source).body if f"class {name}" in source else ():
            if isinstance(node, ast.ClassDef) and node.name == name:
                for inner in ast.walk(node):
                    if isinstance(inner, ast.FunctionDef | ast.AsyncFunctionDef):
                        yield inner.name
                    elif isinstance(inner, ast.Name) and isinstance(inner.ctx, ast.Store):
                        yield inner.id
                    elif isinstance(inner, ast.Attribute) and isinstance(inner.ctx, ast.Store):
                        yield inner.attr


def test_functions_named_in_the_documents_exist() -> None:
    paths = [*(ROOT / "cluster").rglob("*.py"), *(ROOT / "src/azimuth/testing").glob("*.py")]
    sources = [path.read_text(encoding="utf-8") for path in paths]
    named = 0
    for document in DOCUMENTS:
        for span in code_spans(document.read_text(encoding="utf-8")):
            match = re.fullmatch(r"([A-Z][A-Za-z]+)\.([a-z_]+)(?:\(.*\))?", span)
            if match is not None and match[2] != "md":
                named += 1
                assert match[2] in members_of(match[1], sources), f"{document.name}: there is no {span}"
    assert named > 3


@pytest.mark.parametrize(
    "document", [f"docs/internals/{page}.md" for page in ("architecture", "write-path", "native-path")]
)
def test_identifiers_and_c_files_in_the_code_tour_exist(document: str) -> None:
    files = [path for pattern in ("*.py", "*.c") for path in (ROOT / "cluster").rglob(pattern)]
    words = {word for path in files for word in re.findall(r"\w+", path.read_text(encoding="utf-8"))}
    spans = code_spans(text_of(document))
    identifiers = {span for span in spans if re.fullmatch(r"[A-Za-z]\w*", span) and not span.isupper()}
    c_files = {span for span in spans if re.fullmatch(r"\w+\.c", span)}
    assert identifiers and c_files
    assert identifiers - words == set()
    assert c_files - {path.name for path in files} == set()


def test_files_named_in_the_documents_exist() -> None:
    for document in DOCUMENTS:
        for span in code_spans(document.read_text(encoding="utf-8")):
            if re.fullmatch(r"(cluster|cli|docs|proto|tests|scenarios|benchmarks)/[\w/.-]*", span):
                assert (ROOT / span).exists(), f"{document.name} names {span}"


def test_every_message_and_call_of_the_proto_files_is_in_the_protocol() -> None:
    protocol = text_of("docs/reference/protocol.md")
    body = re.search(r"oneof body \{(.*?)\}", text_of("proto/raft.proto"), re.S)
    assert body is not None
    messages = re.findall(r"^\s*(\w+) \w+ = \d+;", body[1], re.M)
    calls = re.findall(r"rpc (\w+)\(", text_of("proto/admin.proto"))
    assert messages and calls
    for name in [*messages, *calls]:
        assert re.search(rf"^\|[^|]*`{name}`", protocol, re.M), f"{name} is in no table"


def reply_errors() -> dict[str, Outcome]:
    leaves = [
        kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, ReplyError)
    ]
    return {kind.code: kind.outcome for kind in leaves}


def test_every_error_is_listed_with_its_outcome() -> None:
    rows = table_rows(text_of("docs/reference/errors.md"), "Replies")
    documented = {re.findall(r"`(\w+)", row[0])[0]: row[1] for row in rows if "`" in row[0]}
    words = {Outcome.DEFINITE: "definite", Outcome.INDEFINITE: "in doubt", Outcome.EXECUTED: "executed"}
    for code, outcome in reply_errors().items():
        assert documented.get(code) == words[outcome], code


def test_the_described_configuration_is_valid_and_shows_the_defaults(tmp_path: Path) -> None:
    blocks = re.findall(r"^```toml\n(.*?)^```", text_of("docs/reference/configuration.md"), re.M | re.S)
    (tmp_path / "cluster.toml").write_text("".join(blocks))
    config = load(tmp_path / "cluster.toml")
    assert [config.value_of(key) for key in KEYS] == [key.default for key in KEYS]
    assert (config.raft, config.read_mode) == (RaftConfig(), "lease")


def test_the_chart_accepts_the_options_that_are_declared_for_it() -> None:
    generated = load_script("generated")
    text = text_of(generated.CHART_SCHEMA)
    assert generated.with_chart_options(text) == text, "run: python docs/generated.py --write"


def test_exit_codes_are_those_of_the_node() -> None:
    source = text_of("cluster/runtime/process_setup.py")
    constants = {int(value) for value in re.findall(r"^EXIT_\w+ = (\d+)$", source, re.M)}
    documented = {
        int(row[0]) for row in table_rows(text_of("docs/operate/recovery.md"), "Exit codes of a node")
    }
    assert documented == constants | {0}


def test_documented_timeouts_are_valid_and_start_with_the_defaults() -> None:
    times = RaftConfig()
    rows = table_rows(text_of("docs/reference/hosts.md"), "Slow networks")
    default = [
        f"{times.election_timeout_min_ms}, {times.election_timeout_max_ms}",
        f"{times.heartbeat_ms}",
        f"{times.lease_ms}",
    ]
    assert rows[0][1:] == default
    for _, election, heartbeat, lease in rows:
        low, high = (int(number) for number in election.split(","))
        RaftConfig(
            election_timeout_min_ms=low,
            election_timeout_max_ms=high,
            heartbeat_ms=int(heartbeat),
            lease_ms=int(lease),
        )


def test_make_targets_named_in_the_documents_exist() -> None:
    targets = set(re.findall(r"^([a-z-]+):", text_of("Makefile"), re.M))
    for document in DOCUMENTS:
        for span in code_spans(document.read_text(encoding="utf-8")):
            if span.startswith("make "):
                assert set(re.findall(r"\b[a-z][a-z-]*", span.removeprefix("make "))) <= targets, (
                    f"{document.name}: {span}"
                )


# -- the command line --------------------------------------------------------------------------------------


def cli() -> Any:
    import click

    main = importlib.import_module("azimuth.cli.commands")
    groups = [value for name, value in sorted(vars(main).items()) if isinstance(value, click.Group)]
    top = [group for group in groups if "up" in group.commands]
    assert top, "azimuth.cli.commands has a click group with the command up"
    return top[0]


def named_commands() -> Iterator[tuple[str, list[str]]]:
    """Yield the document name and the arguments of each `azimuth` command in the manual."""
    for document in DOCUMENTS:
        text = document.read_text(encoding="utf-8")
        blocks = re.findall(r"^```\w*\n(.*?)^```$", text, re.M | re.S)
        lines = [line for block in blocks for line in block.splitlines()]
        for line in [*lines, *code_spans(text)]:
            for match in re.finditer(r"(?:^|^\$ |bin/| {2,})azimuth ([a-z][^#`]*)", line):
                yield document.name, match[1].split()


def test_every_command_named_in_the_documents_exists() -> None:
    root = cli()
    seen = 0
    for document, words in named_commands():
        seen += 1
        command: Any = root
        rest = list(words)
        while hasattr(command, "commands") and rest and re.fullmatch(r"[a-z]+", rest[0]):
            assert rest[0] in command.commands, f"{document}: azimuth {' '.join(words)}"
            command = command.commands[rest.pop(0)]
        options = {option for parameter in command.params for option in parameter.opts}
        for word in rest:
            if word.startswith("--"):
                assert word.partition("=")[0] in options, f"{document}: azimuth {' '.join(words)}"
    assert seen > 20


# -- the snippet that users copy ---------------------------------------------------------------------------


@pytest.fixture
def server() -> Iterator[FakeNode]:
    with closing(FakeNode()) as node:
        yield node


def snippet(port: int) -> Callable[..., tuple[str, Any]]:
    """Run the manual's redis-py example against `port`, and return its `write` function."""
    text = text_of("docs/use/connect.md")
    marked = text[text.index("<!-- snippet: redis-py -->") : text.index("<!-- end of redis-py -->")]
    code = re.search(r"```python\n(.*?)```", marked, re.S)
    assert code is not None
    names: dict[str, Any] = {}
    exec(code[1].replace("port=7001", f"port={port}"), names)
    write: Callable[..., tuple[str, Any]] = names["write"]
    return write


def test_the_snippet_reports_a_done_write(server: FakeNode) -> None:
    server.behaviour = in_turn(b":1\r\n")
    assert snippet(server.port)("INCR", "n") == ("done", 1)


def test_the_snippet_sends_a_write_once_and_reports_doubt_when_the_connection_breaks(
    server: FakeNode,
) -> None:
    server.behaviour = in_turn(None)
    outcome, _ = snippet(server.port)("INCR", "n")
    assert outcome == "in doubt"
    assert server.count("INCR") == 1


@pytest.mark.parametrize(
    ("reply", "outcome"),
    [
        (b"-INDOUBT it may or may not have happened\r\n", "in doubt"),
        (b"-CLUSTERDOWN The shard has no serving primary\r\n", "refused"),
        (b"-CROSSSLOT Keys in request don't hash to the same slot\r\n", "refused"),
        (b"-ERR wrong number of arguments for 'incr' command\r\n", "refused"),
        (b"-READONLY You can't write against a read only replica.\r\n", "refused"),
    ],
)
def test_the_snippet_distinguishes_in_doubt_from_refused(
    server: FakeNode, reply: bytes, outcome: str
) -> None:
    server.behaviour = in_turn(reply)
    assert snippet(server.port)("INCR", "n")[0] == outcome
    assert server.count("INCR") == 1


def test_a_client_with_its_default_retries_applies_a_write_twice(server: FakeNode) -> None:
    """The manual warns about this: the client increments twice and reports one success."""
    from redis.cluster import RedisCluster

    server.behaviour = in_turn(None, b":2\r\n")
    execute: Callable[..., Any] = RedisCluster(host="127.0.0.1", port=server.port).execute_command
    assert execute("INCR", "n") == 2
    assert server.count("INCR") == 2
