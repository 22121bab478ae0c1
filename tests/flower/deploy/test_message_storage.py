"""A patched SuperLink shows a message only together with the list of its objects."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from flwr.app import Message, RecordDict
from flwr.server.superlink.linkstate.sql_linkstate import SqlLinkState
from flwr.supercore.constant import NOOP_FEDERATION_ID
from flwr.supercore.inflatable.inflatable_object import get_object_tree
from flwr.supercore.object_store.sql_object_store import SqlObjectStore
from flwr.superlink.federation import NoOpFederationManager

from fedlocal.flower.deploy.flower_patches import patch_message_storage
from fedlocal.flower.host.flower_internals import set_id_from_content, use_server_identity

TARGET = "store_message_and_object_tree"


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:No path_separator found")
@pytest.mark.parametrize("is_patched", [False, True])
def test_a_poll_during_the_storage_finds_nothing(tmp_path, monkeypatch, is_patched):
    monkeypatch.setattr(SqlLinkState, TARGET, getattr(SqlLinkState, TARGET))
    # Skip the search for expired tasks, as `patch_task_expiry` does in most requests.
    monkeypatch.setattr(SqlLinkState, "_cleanup_expired_task_tokens", lambda _: None)
    if is_patched:
        patch_message_storage()
    objects = SqlObjectStore(database := str(tmp_path / "state.db"))
    objects.initialize()
    state = SqlLinkState(database, NoOpFederationManager(), objects)
    state.initialize()
    run_id = state.create_run("", "", "", {}, NOOP_FEDERATION_ID, None, None, "flwr-serverapp")
    with use_server_identity(run_id):
        message = set_id_from_content(Message(RecordDict(), 1, "query"))
    found, register = [], state.preregister_object_tree

    def count_messages():
        return len(state.query("SELECT * FROM message"))

    def poll_and_register(*arguments):
        with ThreadPoolExecutor() as pool:
            found.append(pool.submit(count_messages).result())
        return register(*arguments)

    state.preregister_object_tree = poll_and_register
    assert getattr(state, TARGET)(message, get_object_tree(message), state.start_session(run_id))[0]
    # Without the patch this shows the fault; once it is gone, so is the need for the patch.
    assert (found, count_messages()) == ([0 if is_patched else 1], 1)
    for one in (objects, state):
        one._engine.dispose()
