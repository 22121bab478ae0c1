"""Nodes' keys are made known to a SuperLink that is starting."""

import socket
import subprocess
import sys
import time

import pytest

from fedlocal.flower.deploy import register_keys
from fedlocal.flower.isolation import find_free_port

pytestmark = pytest.mark.extended

# A flwr that answers from a list, one line per call, and notes how it was called.
FLWR = """
import sys
from pathlib import Path
here = Path(__file__).parent
with (here / "calls").open("a") as calls:
    print(*sys.argv[1:], file=calls)
answers = (here / "answers").read_text().splitlines()
answer = answers[len((here / "calls").read_text().splitlines()) - 1]
print(answer, file=sys.stderr)
sys.exit(0 if answer == "fine" else 1)
"""


@pytest.fixture
def flwr(tmp_path):
    def answers(*lines):
        (tmp_path / "flwr").write_text(FLWR)
        (tmp_path / "answers").write_text("\n".join(lines))
        host, port = "127.0.0.1", find_free_port()
        command = [sys.executable, "-P", register_keys.__file__, host, str(port)]
        with subprocess.Popen(
            [*command, "flwr", "dep", "k/0.pub", "k/1.pub"],
            cwd=tmp_path,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as started:
            time.sleep(0.3)
            assert not (tmp_path / "calls").exists()
            with socket.create_server((host, port)):
                out, errors = started.communicate()
        return started.returncode, out, errors

    return answers


def test_it_waits_for_the_superlink(flwr, tmp_path):
    code, out, _ = flwr("fine", "[code: 23] Public key already in use.")
    assert (code, out) == (0, "node 0: registered\nnode 1: known\n")
    calls = (tmp_path / "calls").read_text().splitlines()
    assert calls == ["supernode register k/0.pub dep", "supernode register k/1.pub dep"]


def test_a_refusal_is_told(flwr):
    code, out, errors = flwr("fine", "[code: 22] no such key")
    assert (code, out) == (1, "node 0: registered\n")
    assert "node 1: its key k/1.pub was not registered:\n[code: 22] no such key" in errors
