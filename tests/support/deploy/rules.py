"""Edit the rules of a site."""

import re

ANY_APP = 'apps = "any"'


def set_rules(node, rules):
    """Replace the section [allow] that `init` or `request` has written; None removes it."""
    file = node / "node.toml"
    text = re.sub(r"(?ms)^\[allow\]\n.*?(?=^\[|\Z)", "", file.read_text())
    section = "" if rules is None else f"[allow]\n{rules}\n"
    file.write_text(text.replace("[node-config]", f"{section}[node-config]", 1))
