"""Both ends of the handshake report other code and other versions."""

import json
from copy import deepcopy

import pytest

from fedlocal import __version__
from fedlocal.flower.host.software import digest_code
from fedlocal.flower.protocol.run_comparison import PARTS
from fedlocal.flower.protocol.transport import NodesMissing

SOURCES = {"fedlocal/a.py": b"x = 1\n", "strategies/b.py": b"y = 2\n"}


@pytest.mark.parametrize(
    ("changes", "is_equal"),
    [
        ({"fedlocal/a.py": b"x = 1\r\n"}, True),
        ({"tests/c.py": b"", "fedlocal/a.pyc": b"", "fedlocal/.backup/a.py": b""}, True),
        ({"strategies/b.py": b"y = 3\n"}, False),
        ({"partitions/c.py": b""}, False),
    ],
)
def test_only_the_code_enters_the_digest(tmp_path, monkeypatch, changes, is_equal):
    digests = set()
    for home, files in {"wheel": SOURCES, ".clone": SOURCES | changes}.items():
        for name, source in files.items():
            (tmp_path / home / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / home / name).write_bytes(source)
        monkeypatch.setattr("fedlocal.flower.host.software.INSTALL_ROOT", tmp_path / home)
        digests.add(digest_code.__wrapped__())
    assert (len(digests) == 1) == is_equal


@pytest.mark.extended
def test_sites_with_other_code_or_without_a_digest_join_with_one_warning(lab, caplog):
    def carry(message):
        _, south, west = type(lab.grid).get_node_ids(lab.grid)
        ends = message.metadata.src_node_id, message.metadata.dst_node_id
        if "software" in message.content:
            message.content = deepcopy(message.content)
            if south in ends:
                message.content["software"]["code"] = "other"
            if west in ends:
                del message.content["software"]
        return (message,)

    lab.carry = carry
    lab.events = {1: lambda: lab.down.add("south"), 2: lab.down.clear}
    lab.run("rounds=3 runtime.min_nodes=2")
    assert lab.answered() == [3, 2, 3]
    for name, count in {"north": 0, "south": 1, "west": 1}.items():
        assert caplog.text.count(f"site {name} runs other code of fedlocal {__version__}") == count
        assert ("runs other code" in (lab.home / name / "events.log").read_text()) == bool(count)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("stated", "reason"),
    [
        ("9.9", f"it has fedlocal {__version__}, and the server has 9.9;"),
        ("", "its run differs from the server's in the version;"),
    ],
)
def test_a_site_logs_that_it_refuses_another_version(lab, stated, reason):
    def carry(message):
        content = message.content
        if PARTS in content:
            parts = json.loads(content[PARTS][PARTS]) | {"the version": ["other", []]}
            content[PARTS][PARTS] = json.dumps(parts)
            content["pact"]["digest"] = "other"
            content["software"]["version"] = stated
        return (message,)

    lab.carry = carry
    with pytest.raises(NodesMissing):
        lab.run()
    assert f"this site refuses the run: {reason}" in (lab.home / "north/events.log").read_text()
