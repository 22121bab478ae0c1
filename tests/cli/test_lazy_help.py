"""The command starts where argparse checks help texts, as it does from Python 3.14."""

import sys
from argparse import ArgumentParser

import pytest

from fedlocal.cli.lazy_help import allow_lazy_help


@pytest.fixture(autouse=True)
def as_in_python_314(monkeypatch):
    if sys.version_info >= (3, 14):
        return
    add = ArgumentParser.add_argument

    def check(self, action):
        try:
            action.help and self._get_formatter()._expand_help(action)
        except (ValueError, TypeError, KeyError) as error:
            raise ValueError("badly formed help string") from error

    def add_and_check(self, *names, **options):
        self._check_help(add(self, *names, **options))

    monkeypatch.setattr(ArgumentParser, "_check_help", check, raising=False)
    monkeypatch.setattr(ArgumentParser, "add_argument", add_and_check)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("flag", "shown"), [("--help", "K=8"), ("--hydra-help", "Uninstall shell")]
)
def test_the_command_starts(cli, flag, shown):
    outcome = cli(flag)
    assert outcome.code == 0 and shown in outcome.out, outcome.err


def test_other_help_texts_are_still_checked():
    check = ArgumentParser._check_help
    with allow_lazy_help(), pytest.raises(ValueError, match="badly formed"):
        ArgumentParser().add_argument("--share", help="100%")
    assert ArgumentParser._check_help is check
