"""What the proxy answers to a node that the SuperLink refuses."""

import asyncio
from types import SimpleNamespace

import httpx
import pytest
from flwr.proto.fleet_pb2 import ActivateNodeRequest

from fedlocal.flower.deploy import proxy_server
from fedlocal.flower.deploy.certificates import ssh_to_pem
from fedlocal.flower.deploy.membership import revoke_sites


@pytest.mark.parametrize(("seconds", "status"), [(60, 503), (0, 412)])
def test_a_node_is_told_to_try_again_while_the_superlink_starts(monkeypatch, seconds, status):
    monkeypatch.setattr(proxy_server, "STARTING_SECONDS", seconds)
    refusing = httpx.MockTransport(lambda _: httpx.Response(412, stream=httpx.ByteStream(b"no")))
    link = httpx.AsyncClient(transport=refusing, base_url="http://127.0.0.1")
    proxy = httpx.ASGITransport(proxy_server.create_forwarding_app(link))
    node = httpx.AsyncClient(transport=proxy, base_url="http://127.0.0.1")
    assert asyncio.run(node.post("/v1/fleet/activate-node")).status_code == status


@pytest.fixture
def activate(deployment, monkeypatch):
    """A function that gives the proxy's answer at a time, if the SuperLink would answer so."""
    state = SimpleNamespace(now=0, status=0)
    monkeypatch.setattr(proxy_server, "time", SimpleNamespace(monotonic=lambda: state.now))
    mock = httpx.MockTransport(lambda _: httpx.Response(state.status, stream=httpx.ByteStream(b"")))
    link = httpx.AsyncClient(transport=mock, base_url="http://127.0.0.1")
    proxy = httpx.ASGITransport(proxy_server.create_forwarding_app(link, deployment / "superlink"))
    client = httpx.AsyncClient(transport=proxy, base_url="http://127.0.0.1")
    keys = [ssh_to_pem((deployment / f"superlink/nodes/{n}.pub").read_bytes()) for n in (0, 1)]

    def post(now, status, node=0):
        state.now, state.status = now, status
        body = ActivateNodeRequest(public_key=keys[node]).SerializeToString()
        return asyncio.run(client.post("/v1/fleet/activate-node", content=body)).status_code

    return post


def test_a_restarted_node_retries_until_a_run_has_noticed_its_absence(activate):
    for start in (100, 170):
        assert [activate(start, 412), activate(start + 60, 200)] == [503, 503]
        assert activate(start + 60, 200, node=1) == activate(start + 66, 200) == 200


def test_a_second_node_with_the_same_key_ends(activate):
    assert [activate(now, 412) for now in (100, 164, 184, 500)] == [503, 503, 412, 503]


def test_a_node_that_came_before_its_registration_does_not_wait(activate):
    assert [activate(1, 412), activate(2, 200)] == [503, 200]


def test_a_revoked_node_ends_at_once(activate, deployment):
    revoke_sites(deployment / "superlink", ["0"])
    assert [activate(100, 412), activate(100, 412, node=1)] == [412, 503]


def test_a_node_is_told_to_try_again_after_some_internal_errors(monkeypatch):
    monkeypatch.setattr(proxy_server, "MAX_ERRORS", 2)
    codes = iter([500, 500, 500, 200, 500, 500])
    failing = httpx.MockTransport(
        lambda _: httpx.Response(next(codes), stream=httpx.ByteStream(b""))
    )
    link = httpx.AsyncClient(transport=failing, base_url="http://127.0.0.1")
    proxy = httpx.ASGITransport(proxy_server.create_forwarding_app(link))
    node = httpx.AsyncClient(transport=proxy, base_url="http://127.0.0.1")
    paths = ["/v1/fleet/pull-messages"] * 5 + ["/v1/control/list-runs"]
    answers = [asyncio.run(node.post(path)).status_code for path in paths]
    assert answers == [503, 503, 500, 200, 503, 500]
