"""Ask the SuperLink of this machine about its nodes and runs.

This uses the client of Flower's own commands, which is not documented
(docs/contributing/design/private-apis.md).
"""

import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import httpx
from flwr.proto import control_pb2
from flwr.supercore.control import ControlHttpClient

from fedlocal.flower.deploy.superlink_and_supernode import CONNECTION, get_flower_home
from fedlocal.flower.host.isolation import build_no_proxy_env
from fedlocal.utils.files.reading import read_toml


class FlowerRun(NamedTuple):
    """A run as Flower lists it.

    Attributes:
        run_id: Flower's id of the run.
        folder: The `folder` of its run configuration.
        end: "completed", "failed" or "stopped"; "" until the run has ended.
        details: Flower's explanation of that outcome.
    """

    run_id: int
    folder: str
    end: str
    details: str


class ControlApi:
    """HTTP client that lists and manages the nodes and runs of the local Flower SuperLink.

    Its methods raise ConnectionError if the SuperLink does not answer.
    """

    def __init__(self, superlink: Path) -> None:
        """Create a client of the SuperLink that was last started with this folder."""
        self._superlink = superlink

    def list_online_keys(self) -> list[bytes]:
        """Return the public keys of the connected nodes, in PEM format."""
        with self._open_client() as client:
            nodes = client.ListNodes(control_pb2.ListNodesRequest()).nodes_info
        return [node.public_key for node in nodes if node.status == "online"]

    def update_nodes(self, admitted: Collection[bytes], revoked: Collection[bytes]) -> None:
        """Register the admitted and unregister the revoked PEM public keys, where necessary."""
        with self._open_client() as client:
            nodes = client.ListNodes(control_pb2.ListNodesRequest()).nodes_info
            for key in {*admitted} - {node.public_key for node in nodes}:
                client.RegisterNode(control_pb2.RegisterNodeRequest(public_key=key))
            for node in nodes:
                if node.public_key in revoked and node.status != "unregistered":
                    client.UnregisterNode(control_pb2.UnregisterNodeRequest(node_id=node.node_id))

    def list_runs(self, run_id: int | None = None) -> list[FlowerRun]:
        """Return all runs, or the one with this id; none if the SuperLink does not know it."""
        with self._open_client() as client:
            try:
                runs = client.ListRuns(control_pb2.ListRunsRequest(run_id=run_id)).run_dict
            except httpx.HTTPStatusError as error:
                if error.response.status_code != httpx.codes.NOT_FOUND:
                    raise
                return []
        return [
            FlowerRun(
                run.run_id,
                run.override_config["folder"].string,
                run.status.sub_status if run.status.status == "finished" else "",
                run.status.details,
            )
            for run in runs.values()
        ]

    def is_starting(self, run_id: int) -> bool:
        """Return whether Flower still waits for the ServerApp of a run to start."""
        with self._open_client() as client:
            runs = client.ListRuns(control_pb2.ListRunsRequest(run_id=run_id)).run_dict
        return any(run.status.status in ("pending", "starting") for run in runs.values())

    def stop(self, run_id: int) -> None:
        """End a run at once."""
        with self._open_client() as client:
            client.StopRun(control_pb2.StopRunRequest(run_id=run_id))

    def stream_log(self, run_id: int, after: float) -> Iterator[tuple[str, float]]:
        """Yield (text, timestamp) chunks of a run's log after `after`, until the run ends."""
        with self._open_client() as client:
            request = control_pb2.StreamLogsRequest(run_id=run_id, after_timestamp=after)
            for part in client.StreamLogs(request):
                yield part.log_output, part.latest_timestamp

    @contextmanager
    def _open_client(self) -> Iterator[ControlHttpClient]:
        """Yield an HTTP client of the SuperLink, converting HTTP errors to ConnectionError."""
        file = get_flower_home(self._superlink) / "config.toml"
        connection = read_toml(file).get("superlink", {}).get(CONNECTION) if file.exists() else None
        if connection is None:
            raise ConnectionError("the SuperLink has never been started")
        os.environ.update(build_no_proxy_env())
        is_insecure = connection.get("insecure", False)
        client = ControlHttpClient.from_server_address(
            connection["address"], is_insecure, connection.get("root-certificates"), []
        )
        try:
            yield client
        except httpx.HTTPError as error:
            raise ConnectionError(f"the SuperLink does not answer ({error})") from error
        finally:
            client.close()
