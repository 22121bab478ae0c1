"""Keep a SuperNode behind a port forwarder or an HTTP proxy alive while its SuperLink is down.

A forwarder accepts the connection and then closes it, or stays silent. Flower gives up, because the
error's text contains "ssl". It also gives up on any error of a proxy. This module uses undocumented
parts of Flower (docs/contributing/design/private-apis.md).
"""

import ssl
from typing import Any


def patch_connection_retries() -> None:
    """Keep a SuperNode behind a port forwarder or an HTTP proxy alive while its SuperLink is down.

    A forwarder accepts the connection and then closes it, or stays silent. Flower gives up, because
    the error's text contains "ssl". It also gives up on any error of a proxy.
    """
    import httpx
    from flwr.supercore.retry import RetryInvoker
    from flwr.supernode import fleet_http_connection

    from fedlocal.flower.deploy.network_checks import CLOSED_CONNECTION, unwrap_os_error

    connection: Any = fleet_http_connection
    create_original = connection.make_simple_http_retry_invoker

    def is_outage(error: Exception) -> bool:
        """Return whether an error is a network failure, rather than a TLS rejection."""
        cause = unwrap_os_error(error)
        if isinstance(error, httpx.ConnectError) and isinstance(cause, ssl.SSLError):
            return isinstance(cause, CLOSED_CONNECTION)
        return isinstance(error, httpx.TransportError)

    def create_invoker() -> RetryInvoker:
        invoker = create_original()
        flower_gives_up = invoker.should_giveup
        recoverable = invoker.recoverable_exceptions
        assert flower_gives_up is not None and isinstance(recoverable, tuple)

        def should_give_up(error: Exception) -> bool:
            if isinstance(error, httpx.ProxyError):
                # The text begins with the proxy's status. Others, such as 407, refuse this node.
                return not str(error).startswith(("500", "502", "503", "504"))
            return not is_outage(error) and flower_gives_up(error)

        invoker.recoverable_exceptions = (*recoverable, httpx.ProxyError)
        invoker.should_giveup = should_give_up
        return invoker

    # A missing attribute of the policy must fail here, where the patch can still be skipped.
    create_invoker()
    connection.make_simple_http_retry_invoker = create_invoker
