"""Call `fedlocal-deploy` and its doctor in this process."""

from contextlib import contextmanager

import pytest

from fedlocal.flower.deploy import doctor
from fedlocal.flower.deploy.command import main


def called(capsys, *arguments):
    """Exit code and output of the command."""
    with pytest.raises(SystemExit) as end:
        main([str(argument) for argument in arguments])
    shown = capsys.readouterr()
    return end.value.code, shown.out + shown.err


def findings(folder, **named):
    return {check.name: check for check in doctor.diagnose_folder(folder, **named)}


def set_node(node, **changes):
    text = (node / "node.toml").read_text()
    for key, value in changes.items():
        lines = [line for line in text.splitlines() if not line.startswith(key.replace("_", "-"))]
        line = f"{key.replace('_', '-')} = {value!r}"
        text = "\n".join([line, *lines] if key == "superlink" else [*lines, line])
    (node / "node.toml").write_text(text + "\n")


@contextmanager
def served(deployment, superlink_like, **said):
    """A node's folder whose SuperLink answers."""
    with superlink_like(deployment / "superlink", **said) as port:
        set_node(deployment / "nodes/0", superlink=f"127.0.0.1:{port}")
        (deployment / "superlink/superlink.toml").write_text(f"port = {port}")
        yield deployment / "nodes/0"
