"""The settings that pass the rules of a new site."""

import pytest

pytestmark = pytest.mark.extended


def test_settings_of_the_server_alone_reach_no_site(lab):
    lab.run("rounds=1 tracking=tensorboard +callbacks.nothing._target_=fedlocal.Callback")
    assert lab.rounds_done() == 1 and [*lab.folder.glob("tensorboard/events*")]
    sent = [one.content["pact"]["overrides"] for one in lab.messages if "pact" in one.content]
    assert sent and not any(word in line for line in sent for word in ("tracking", "callbacks"))
