"""Hooks of the site: add pages from outside docs/, the notebook and the Python reference."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page
from reference_pages import expanded, family_pages

ROOT = Path(__file__).parents[1]
TOP = {
    "README.md": "index.md",
    "CONTRIBUTING.md": "contributing.md",
    "CHANGELOG.md": "changelog.md",
    "SECURITY.md": "security.md",
}
# Files outside docs/ that keep their paths in the site.
OUTSIDE = ("benchmarks/*.md", "examples/*.md", "examples/*.py", "examples/*/*.yaml")

FINDINGS = "Findings of the papers"
REFERENCE = "Python reference"
# Pages for those who work on fedlocal.
UNSEARCHED = ("decisions/", "benchmarks/", "contributing")


def on_config(config: MkDocsConfig) -> MkDocsConfig:
    """List the findings and the families of methods in the last group of the menu."""
    names = sorted(path.name for path in ROOT.glob("docs/experiments/*.md"))
    (entries,) = (config.nav or [])[-1].values()
    entries[entries.index({FINDINGS: []})] = {
        FINDINGS: [f"experiments/{name}" for name in sorted(names, key="index.md".__ne__)]
    }
    _section(_section(entries, REFERENCE), "Strategies").extend(
        page for _, page, _ in family_pages()
    )
    return config


def _section(entries: list[Any], title: str) -> list[Any]:
    return next(entry[title] for entry in entries if isinstance(entry, dict) and title in entry)


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the pages."""
    for source, page in _pages():
        files.append(File.generated(config, page, content=source))
    return files


def _pages() -> Iterator[tuple[str, str]]:
    for name, page in TOP.items():
        yield _moved((ROOT / name).read_text()), page
    for pattern in OUTSIDE:
        for path in sorted(ROOT.glob(pattern)):
            text = path.read_text().replace("](../docs/", "](../")
            yield _renamed(text, "../", "../"), path.relative_to(ROOT).as_posix()
    yield _page(json.loads((ROOT / "docs/quickstart.ipynb").read_text())), "quickstart.md"
    for _, page, text in family_pages():
        yield text, page


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    """Expand the reference, redirect links that leave docs/, and hide some pages from search."""
    if page.file.src_uri.startswith(UNSEARCHED):
        page.meta["search"] = {"exclude": True}
    if page.file.src_uri.startswith("reference/"):
        markdown = expanded(markdown)
    top = "../" * page.file.src_uri.count("/")
    text = _renamed(markdown, f"{top}../", top)
    return re.sub(rf"\]\({re.escape(top)}\.\./(?=benchmarks/|examples/)", f"]({top}", text)


def _moved(text: str) -> str:
    """Return a file of the repository's top with its links as seen from docs/."""
    inside = text.replace("](docs/", "](").replace("](quickstart.ipynb", "](quickstart.md")
    return _renamed(inside, "", "")


def _renamed(text: str, before: str, after: str) -> str:
    for name, page in TOP.items():
        text = text.replace(f"]({before}{name}", f"]({after}{page}")
    return text


def _page(notebook: dict[str, Any]) -> str:
    return "\n\n".join(part for cell in notebook["cells"] for part in _parts(cell))


def _parts(cell: dict[str, Any]) -> Iterator[str]:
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
