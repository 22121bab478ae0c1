"""Generate the Python reference from the public API of `docs/api/index.md`.

A page in `docs/api/` has a line `::: PATH` for a public name, or for all names of a public
package. The pages of the families of methods are generated entirely.
"""

import re
from collections.abc import Iterator

from public_api import declared, families, folder_of

DIRECTIVE = re.compile(r"^::: (\S+)$", re.MULTILINE)
FAMILIES = "<!-- families -->"


def family_pages() -> Iterator[tuple[str, str, str]]:
    """Yield the title, the path and the text of the page of each family of methods."""
    for title, names in families().items():
        slug = re.sub(r"\W+", "-", title.lower()).strip("-")
        intro = "[All strategies](../strategies.md) lists the other families of methods."
        text = "\n\n".join([f"# {title}", intro, *(f"::: strategies.{name}" for name in names)])
        yield title, f"api/strategies/{slug}.md", text


def expanded(markdown: str) -> str:
    """Return a reference page with the mkdocstrings instructions for its public names.

    Raises:
        ValueError: The page names something that is not public.
    """
    api = declared()

    def entries(directive: re.Match[str]) -> str:
        package, _, name = directive[1].rpartition(".")
        if directive[1] in api:
            return _package(directive[1], api)
        if name not in api.get(package, ()):
            raise ValueError(f"{directive[1]} is not in the public API of docs/api/index.md")
        return _entry(package, name)

    text = DIRECTIVE.sub(entries, markdown)
    return text.replace(FAMILIES, _family_table()) if FAMILIES in text else text


def _package(package: str, api: dict[str, list[str]]) -> str:
    """Return the entries of a package, with links to names that a parent package exports too."""
    parents = [other for other in api if package.startswith(f"{other}.")]
    above = {name: other for other in reversed(parents) for name in api[other]}
    links = [f"[`{name}`][{above[name]}.{name}]" for name in api[package] if name in above]
    also = [f"`{package}` also exports {', '.join(links)}."] if links else []
    own = sorted((name for name in api[package] if name not in above), key=str.lower)
    return "\n\n".join([*also, *(_entry(package, name) for name in own)])


def _entry(package: str, name: str) -> str:
    path = f"{package}.{name}"
    if not (folder_of(package) / f"{name}.py").is_file():
        return f"::: {path}\n    options: {{toc_label: {name}}}"
    # The function has the name of its file, so mkdocstrings finds the module under this path.
    if package.startswith("fedlocal"):
        options = f"heading: {path}, toc_label: {name}"
        return f"[](){{#{path}}}\n\n::: {path}.{name}\n    options: {{{options}}}"
    # The module's docstring has the idea and the paper.
    return f"::: {path}\n    options: {{members: [{name}], toc_label: {name}}}"


def _family_table() -> str:
    rows = ["| family | strategy functions |", "|---|---|"]
    for title, page, text in family_pages():
        link = page.removeprefix("api/")
        names = (f"[`{path.partition('.')[2]}`]({link}#{path})" for path in DIRECTIVE.findall(text))
        rows.append(f"| [{title}]({link}) | {', '.join(names)} |")
    return "\n".join(rows)
