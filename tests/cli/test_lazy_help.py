"""The command starts although argparse checks help texts."""

from argparse import ArgumentParser

import pytest

from fedlocal.cli.main import allow_lazy_help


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
