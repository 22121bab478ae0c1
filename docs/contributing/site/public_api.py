"""Read the public API that `docs/api/index.md` declares, and the families of methods.

The site's reference and `tests/released/surface.py` use nothing else. The sources are parsed and
not imported, so this works for any checkout and without torch.
"""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
# A row of a table whose first cell is one name.
ROW = re.compile(r"^\| `([\w.]+)` \|(.*)", re.MULTILINE)


def declared() -> dict[str, list[str]]:
    """Return the public names of each public package."""
    return {
        package: _exported(package) + ([] if "`__all__`" in rule else _file_functions(package))
        for package, rule in ROW.findall((ROOT / "docs/api/index.md").read_text(encoding="utf-8"))
    }


def public_names() -> list[str]:
    """Return the dotted path of every public name."""
    return [f"{package}.{name}" for package, names in declared().items() for name in names]


def families() -> dict[str, list[str]]:
    """Return the strategy functions of each family, by the headings of the manual's tables."""
    methods = (ROOT / "docs/reference/methods.md").read_text(encoding="utf-8")
    personal = (ROOT / "docs/methods/personal.md").read_text(encoding="utf-8")
    sections = [part.partition("\n")[::2] for part in re.split(r"(?m)^## ", methods)[1:]]
    functions = _file_functions("strategies")
    found = {
        title: [name for name, _ in ROW.findall(text) if name in functions]
        for title, text in (*sections, ("Personalized models", personal))
    }
    return {title: names for title, names in found.items() if names}


def folder_of(package: str) -> Path:
    """Return the folder of a package."""
    return ROOT.joinpath(*package.split("."))


def _exported(package: str) -> list[str]:
    """Return a package's `__all__`, or else what it re-exports by `import NAME as NAME`."""
    body = _statements(folder_of(package) / "__init__.py")
    for node in body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
            return ast.literal_eval(node.value)
    imported = [one for node in body if isinstance(node, ast.ImportFrom) for one in node.names]
    return [one.name for one in imported if one.asname == one.name]


def _file_functions(package: str) -> list[str]:
    """Return the functions of a package that are named like their files."""
    return [
        path.stem
        for path in sorted(folder_of(package).glob("[!_]*.py"))
        if re.search(rf"(?m)^def {path.stem}\(", path.read_text(encoding="utf-8"))
    ]


def _statements(path: Path) -> list[ast.stmt]:
    return ast.parse(path.read_text(encoding="utf-8")).body
