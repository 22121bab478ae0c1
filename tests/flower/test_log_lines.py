"""The lines of Flower's log that reach the terminal."""

import pytest


@pytest.mark.extended
def test_only_the_warning_of_the_default_node_count_is_hidden(capsys):
    from fedlocal.flower.engine.runtime import _print_log_line_if_relevant

    for text in ("Since flwr 1.32, default simulated SuperNodes changed from 10 to 2.", "other"):
        _print_log_line_if_relevant("", f"WARNING: {text}")
    assert capsys.readouterr().out == "WARNING: other\n"
