"""Generate the lists of keys in `docs/reference/settings.md` from the files of `conf/`."""

import posixpath
import re
from collections.abc import Iterator

from conf_files import ConfFile, Key
from public_api import ROOT

CONF = ROOT / "conf"
# On the site, the lists replace what follows this line.
MARKER = "<!-- keys -->"
# A span of code, a page of the manual, or a character that Markdown would interpret.
SPECIAL_TEXT = re.compile(r"(`[^`]+`)|docs/([\w/-]+\.md)|([\\*_\[\]|<>{}])")


def insert_keys(markdown: str) -> str:
    """Return the page with a section for the main keys, and one for each prefix or group."""
    config = ConfFile(CONF / "config.yaml")
    groups = [choice for choice in config.list_choices() if choice.name]
    sections = {group.name: [group] for group in groups}
    main_keys: list[Key] = []
    config_keys = config.list_keys()
    for key in config_keys:
        prefix, dot, _ = key.name.partition(".")
        if dot:
            sections.setdefault(prefix, []).append(key)
        elif prefix not in sections:
            main_keys.append(key)
    introduction = markdown.partition(MARKER)[0]
    # Experiments only repeat other keys, so a search in the page should reach them last.
    names = sorted(sections, key=lambda name: (name == "experiment", name))
    contents = " · ".join(f"[{name}](#{name})" for name in names)
    parts = [introduction, _format_header(config.header), contents]
    parts += ["## Main keys", _format_table(main_keys)]
    known = {key.name: key.meaning for key in config_keys if key.value is not None}
    for name in names:
        parts += [f"## {name}", _format_table(sections[name]), *_describe_options(name, known)]
    return "\n\n".join(parts)


def _describe_options(group: str, known: dict[str, str]) -> Iterator[str]:
    """Yield the paragraphs on a group's options; `known` has the meanings of the shared keys."""
    for path in sorted((CONF / group).rglob("*.yaml"), key=lambda one: (len(one.parts), one)):
        option = path.relative_to(CONF).with_suffix("").as_posix()
        file = ConfFile(path, group)
        yield f"### {_format_option(option)} {{ #{_make_anchor(option)} }}"
        yield _format_header(file.header)
        if links := [_link_choice(choice, group) for choice in file.list_choices()]:
            yield f"Includes {', '.join(links)}."
        if keys := file.list_keys():
            yield _format_table(
                [key._replace(meaning=key.meaning or known.get(key.name, "")) for key in keys]
            )


def _format_option(option: str) -> str:
    """Return the override that selects an option, given as a path such as `runtime/flower`."""
    return f"`{option.replace('/', '=', 1)}`"


def _make_anchor(option: str) -> str:
    return option.replace("/", "-")


def _link_choice(choice: Key, own_group: str) -> str:
    """Link to the option that an entry of a defaults list includes, and say where it is nested."""
    path, _, package = (choice.name or str(choice.value)).partition("@")
    relative = f"{path}/{choice.value}" if choice.name else path
    option = posixpath.join(own_group, relative).lstrip("/")
    if (CONF / f"{option}.yaml").is_file():
        text = f"[{_format_option(option)}](#{_make_anchor(option)})"
    else:
        text = f"`{path.lstrip('/')}={choice.value}`"
    if package and not package.startswith("_global_"):
        text += f" under the key `{package}`"
    return f"{text} ({_escape(choice.meaning)})" if choice.meaning else text


def _format_header(lines: list[str]) -> str:
    """Return a file's own comment as Markdown, in which its indented lines are code."""
    text = "\n".join(
        f"\n    {line.strip()}\n" if line[:1] == " " else _escape(line) for line in lines
    )
    return text.replace("\n\n\n", "\n")


def _format_table(keys: list[Key]) -> str:
    rows = (
        f"| `{key.name}` | {_format_value(key.value)} | {_escape(key.meaning)} |" for key in keys
    )
    return "\n".join(["| key | default | meaning |", "|---|---|---|", *rows])


def _format_value(value: str | None) -> str:
    if value is None:
        return "not set"
    if "\n" in value:
        return "several lines; see the file"
    return f"`{value}`" if value else ""


def _escape(text: str) -> str:
    """Return plain text as Markdown; spans of code stay, and pages of the manual become links."""

    def convert(match: re.Match[str]) -> str:
        code, page, character = match.groups()
        if page:
            return f"[docs/{page}](../{page})"
        return code or f"&#{ord(character)};"

    return SPECIAL_TEXT.sub(convert, text)
