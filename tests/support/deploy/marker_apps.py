"""Apps that leave a marker file wherever their code runs."""

from flwr.proto.control_pb2 import ListRunsRequest, StartRunRequest
from flwr.proto.fab_pb2 import Fab

from fedlocal.flower.deploy.allow.rules import build_bundle
from fedlocal.flower.deploy.control_api import ControlApi
from tests.support.deploy.hosts import until

# Each machine has its own $FLWR_HOME. The SuperLink's markers show that an import writes one.
MARK = """
import os, pathlib
pathlib.Path(os.environ["FLWR_HOME"]).with_name(f"{__name__}.marker").touch()
"""
AGENT = """
import json
from flwr.agentapp import AgentApp

agentapp = AgentApp()

@agentapp.main()
def main(agent, context):
    def call(name, **arguments):
        done = agent.grid.call({"name": name, "call_id": name, "arguments": arguments})
        return json.loads(done["output"])

    messages = [{"dst_node_id": one["id"], "payload": "?"} for one in call("get_nodes")["nodes"]]
    sent = [one["message_id"] for one in call("push_messages", messages=messages)["results"]]
    replies = call("pull_messages", message_ids=sent, timeout=120)
    pathlib.Path(os.environ["FLWR_HOME"]).with_name("replies").write_text(str(replies))
"""


def write_app(place, name, code, *components):
    (folder := place / name).mkdir()
    (folder / f"{name}.py").write_text(MARK + code)
    if components:
        lines = ["[tool.flwr.app.components]", *(f'{c} = "{name}:{c}"' for c in components)]
        (folder / "pyproject.toml").write_text("\n".join(lines))
    return folder


def markers(machine):
    return {file.stem for file in machine.glob("*.marker")}


def run_agent(superlink, source):
    api = ControlApi(superlink)
    with api._open_client() as client:
        # For a new series, the SuperLink would ask a language model for a title.
        series = next(iter(client.ListRuns(ListRunsRequest()).run_dict.values())).series_id
        app = Fab(content=build_bundle(source))
        run = client.StartRun(StartRunRequest(fab=app, user_prompt="?", series_id=series)).run_id
    until(lambda: (superlink / "replies").exists() or api.list_runs(run)[0].end, 240)
    until(lambda: api.list_runs(run)[0].end, 60)
    return (superlink / "replies").read_text()
