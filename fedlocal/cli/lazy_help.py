"""Make argparse accept Hydra's parser (docs/contributing/design/private-apis.md)."""

from argparse import Action, ArgumentParser
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def allow_lazy_help() -> Iterator[None]:
    """Let argparse accept a help text that is not a string.

    The help of Hydra's `--shell-completion` is an object that computes its text when it is shown.
    """
    parser: Any = ArgumentParser
    check = parser._check_help

    def check_strings(self: ArgumentParser, action: Action) -> None:
        if isinstance(action.help, str):
            check(self, action)

    parser._check_help = check_strings
    try:
        yield
    finally:
        parser._check_help = check
