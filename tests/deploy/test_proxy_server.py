"""What the proxy answers to a node that a starting SuperLink refuses."""

import asyncio

import httpx
import pytest

from fedlocal.flower.deploy import proxy_server


@pytest.mark.parametrize(("seconds", "status"), [(60, 503), (0, 412)])
def test_a_node_is_told_to_try_again_while_the_superlink_starts(monkeypatch, seconds, status):
    monkeypatch.setattr(proxy_server, "STARTING_SECONDS", seconds)
    refusing = httpx.MockTransport(lambda _: httpx.Response(412, stream=httpx.ByteStream(b"no")))
    link = httpx.AsyncClient(transport=refusing, base_url="http://127.0.0.1")
    proxy = httpx.ASGITransport(proxy_server.forward(link))
    node = httpx.AsyncClient(transport=proxy, base_url="http://127.0.0.1")
    assert asyncio.run(node.post("/v1/fleet/activate-node")).status_code == status


def test_a_node_is_told_to_try_again_after_some_internal_errors(monkeypatch):
    monkeypatch.setattr(proxy_server, "MOST_ERRORS", 2)
    codes = iter([500, 500, 500, 200, 500, 500])
    failing = httpx.MockTransport(
        lambda _: httpx.Response(next(codes), stream=httpx.ByteStream(b""))
    )
    link = httpx.AsyncClient(transport=failing, base_url="http://127.0.0.1")
    proxy = httpx.ASGITransport(proxy_server.forward(link))
    node = httpx.AsyncClient(transport=proxy, base_url="http://127.0.0.1")
    paths = ["/v1/fleet/pull-messages"] * 5 + ["/v1/control/list-runs"]
    answers = [asyncio.run(node.post(path)).status_code for path in paths]
    assert answers == [503, 503, 500, 200, 503, 500]
