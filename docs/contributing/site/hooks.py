"""Hooks of the site: add pages from outside docs/, the notebook, the keys and the Python API."""

import json
import posixpath
import re
from collections.abc import Iterator
from typing import Any

from keys_page import insert_keys
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page
from public_api import ROOT
from reference_pages import expanded, family_pages

# Files of the repository that have another path in the site. The examples keep theirs.
SITE_PATHS = {
    "README.md": "index.md",
    "CHANGELOG.md": "reference/changelog.md",
    "CONTRIBUTING.md": "contributing/index.md",
    "SECURITY.md": "evidence/security.md",
    "benchmarks/README.md": "contributing/benchmarks.md",
    "examples/README.md": "start/examples.md",
    "docs/start/tutorial.ipynb": "start/tutorial.md",
}
SOURCES = {page: source for source, page in SITE_PATHS.items()}
EXAMPLES = ("examples/*.py", "examples/*/*.yaml")
# The path of a Markdown link to a file.
LINKED_FILE = re.compile(r"(?<=\]\()[\w./@-]+\.\w+(?=[#)])")


def on_config(config: MkDocsConfig) -> MkDocsConfig:
    """Add the families of methods to the menu."""
    strategies = _find_section(_find_section(config.nav or [], "Python API"), "Strategies")
    strategies.extend(page for _, page, _ in family_pages())
    return config


def _find_section(entries: list[Any], title: str) -> list[Any]:
    return next(entry[title] for entry in entries if isinstance(entry, dict) and title in entry)


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the pages and the examples."""
    for path, text in _generate_files():
        files.append(File.generated(config, path, content=text))
    return files


def _generate_files() -> Iterator[tuple[str, str]]:
    for source, page in SITE_PATHS.items():
        text = (ROOT / source).read_text()
        yield page, _convert_notebook(json.loads(text)) if source.endswith(".ipynb") else text
    for pattern in EXAMPLES:
        for path in sorted(ROOT.glob(pattern)):
            yield path.relative_to(ROOT).as_posix(), path.read_text()
    for _, page, text in family_pages():
        yield page, text


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    """Expand the generated lists, convert links, and hide contributors' pages from the search."""
    path = page.file.src_uri
    if path.startswith("contributing/"):
        page.meta["search"] = {"exclude": True}
    if path.startswith("api/"):
        markdown = expanded(markdown)
    if path == "reference/settings.md":
        markdown = insert_keys(markdown)
        # The search ranks long sections low, and so would hide a key behind its mentions.
        page.meta["search"] = {"boost": 2}
    return LINKED_FILE.sub(lambda link: _convert_link(link[0], path), markdown)


def _convert_link(link: str, page: str) -> str:
    """Convert a link between two files of the repository to one between their pages."""
    source = SOURCES.get(page, f"docs/{page}")
    linked_file = posixpath.normpath(posixpath.join(posixpath.dirname(source), link))
    linked_page = SITE_PATHS.get(linked_file, linked_file.removeprefix("docs/"))
    return posixpath.relpath(linked_page, posixpath.dirname(page) or ".")


def _convert_notebook(notebook: dict[str, Any]) -> str:
    return "\n\n".join(part for cell in notebook["cells"] for part in _convert_cell(cell))


def _convert_cell(cell: dict[str, Any]) -> Iterator[str]:
    source = "".join(cell["source"])
    if cell["cell_type"] == "markdown":
        yield source
        return
    yield f"```{'bash' if source.startswith('%%') else 'python'}\n{source}\n```"
    for output in cell["outputs"]:
        data = output.get("data", {"text/plain": output.get("text", "")})
        if "image/png" in data:
            yield f"![result](data:image/png;base64,{''.join(data['image/png']).strip()})"
        else:
            yield f"```text\n{''.join(data['text/plain']).rstrip()}\n```"
