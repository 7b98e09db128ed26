"""MkDocs hooks that make links to files outside docs/ work in the site.

The pages use relative links, such as `../../deploy/compose/compose.yaml`, which work in the repository.
MkDocs publishes only docs/. So each linked file becomes a page below source/, and the link is changed to
point to that page. Links to missing files are left unchanged, so that strict mode reports them.
"""

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
# A code block, which is skipped, or the path of a link without its anchor.
LINK = re.compile(r"^```.*?^```$|(?<=\]\()(?P<path>[^)\s#:]+)(?=[)#])", re.M | re.S)
TABLE_ROW = re.compile(r"^\|.*$", re.M)


def unescape_pipes(row: re.Match[str]) -> str:
    """Unescape pipes in a table row's code spans. GitHub needs the backslash, but MkDocs would show it."""
    return re.sub(r"`[^`]*`", lambda span: span[0].replace("\\|", "|"), row[0])


def site_path(path: Path) -> str:
    """Return the location of a repository file or folder among the site's pages."""
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS).as_posix()
    name = f"source/{path.relative_to(ROOT).as_posix()}"
    return name if path.suffix == ".md" else f"{name}.md"


def markdown_for(path: Path) -> str:
    """Return Markdown as it is, other files as a code block, and a folder as a list of its files."""
    title = f"# {path.relative_to(ROOT).as_posix()}\n\n"
    if path.is_dir():
        names = [each.relative_to(path) for each in sorted(path.rglob("*")) if each.is_file()]
        shown = [name for name in names if not any(part.startswith((".", "__")) for part in name.parts)]
        return title + "".join(f"- [{name}]({path.name}/{name})\n" for name in shown)
    text = path.read_text(encoding="utf-8")
    return text if path.suffix == ".md" else f"{title}``````\n{text.rstrip()}\n``````\n"


def rewrite_links(path: Path) -> tuple[str, list[Path]]:
    """Return the page for `path` with its links adapted to the site, and the files that it links to."""
    targets: list[Path] = []

    def rewrite(match: re.Match[str]) -> str:
        if match["path"] is None:
            return match[0]
        target = Path(os.path.normpath(path.parent / match["path"]))
        if not target.exists() or not target.is_relative_to(ROOT):
            return match[0]
        targets.append(target)
        return os.path.relpath(site_path(target), Path(site_path(path)).parent)

    return TABLE_ROW.sub(unescape_pipes, LINK.sub(rewrite, markdown_for(path))), targets


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Rewrite the links of every page, and add a page for each linked file outside docs/."""
    pending = []
    for page in files.documentation_pages():
        page.content_string, targets = rewrite_links(DOCS / page.src_uri)
        pending += targets
    while pending:
        path = pending.pop()
        if not path.is_relative_to(DOCS) and files.get_file_from_path(site_path(path)) is None:
            content, targets = rewrite_links(path)
            files.append(File.generated(config, site_path(path), content=content))
            pending += targets
    return files
