"""Check overrides as a site with rules does."""

from fedlocal.flower.deploy.allow.overrides import check_overrides, parse_literal_overrides

FILES = {"mine.py": b"import os\nfrom os import getcwd\ndef sharp(): ...\nclass Net: ..."}


def check(line, *further):
    check_overrides(parse_literal_overrides(line), further, FILES)
