"""A simulation whose clients live on nodes of an in-process grid, and the network between."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

from flwr.app import Context, Message, RecordDict
from flwr.clientapp import ClientApp

from fedlocal import Ledger
from fedlocal.flower.node.handlers import handle_with_node
from fedlocal.flower.node.node import Node
from fedlocal.flower.node.request import NodeRequest, OwnSite
from fedlocal.flower.protocol.records import RunSpec, list_partition_clients
from fedlocal.flower.server.remote_population import FlowerNodes
from fedlocal.flower.server.run_start import choose_quorum
from fedlocal.flower.server.site_registry import SiteRegistry
from fedlocal.flower.user_app.inprocess import InProcessGrid, faultless
from fedlocal.rounds.messages.payload import check_flower_supports_strategy
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation, init_run_state
from fedlocal.rounds.single_round import run_single_round

Carry = Callable[[Message], Iterable[Message]]

# The server and the nodes share one simulation.
DIGEST = "5" * 64


@dataclass
class Rig:
    """One run over nodes. `tamper` may change what a node answers; see `answered`."""

    sim: Simulation
    num_nodes: int
    carry: Carry = faultless
    tamper: Callable[[int, str, RecordDict], RecordDict] = lambda partition, kind, content: content
    digest: Callable[[int, str], str] = lambda partition, digest: digest
    timeout_seconds: float = 60.0
    patience_seconds: float = 5.0
    state_folder: str = ""
    min_nodes: int | None = 1
    population: type[FlowerNodes] = FlowerNodes
    messages: list[Message] = field(default_factory=list)

    def __post_init__(self) -> None:
        check_flower_supports_strategy(self.sim)
        self.grid = InProcessGrid(self.client_app(), self.num_nodes, carry=self.carried)

    def carried(self, message: Message) -> Iterable[Message]:
        self.messages.append(message)
        return self.carry(message)

    def client_app(self) -> ClientApp:
        app = ClientApp()

        def reply(kind: str, message: Message, context: Context) -> Message:
            partition = int(context.node_config["partition-id"])
            clients = list_partition_clients(len(self.sim.clients), partition, self.num_nodes)
            node = Node(self.sim, clients)
            folder = f"{self.state_folder}/{partition}" if self.state_folder else ""
            node_request = NodeRequest(
                kind, message.content, context.state, partition, self.num_nodes, state=folder
            )
            digest = self.digest(partition, DIGEST)
            content, kept = handle_with_node(node, digest, node_request, OwnSite(str(partition)))
            context.state = RecordDict(dict(kept))
            return Message(self.tamper(partition, kind, content), reply_to=message)

        app.query()(lambda message, context: reply("query", message, context))
        app.train()(lambda message, context: reply("train", message, context))
        app.evaluate()(lambda message, context: reply("evaluate", message, context))
        return app

    def over_nodes(self) -> Simulation:
        run_spec = RunSpec("", DIGEST)
        registry = SiteRegistry(
            self.grid, run_spec, self.timeout_seconds, self.patience_seconds, "run"
        )
        registry.wait_for_quorum(lambda count: count)
        quorum = choose_quorum(self.sim, self.min_nodes)
        return replace(self.sim, population=self.population(registry, quorum))

    def run(self) -> tuple[Simulation, RunState, Ledger]:
        with self.grid.use_run_identity():
            sim = self.over_nodes()
            state, ledger = advanced(sim, init_run_state(sim), sim.rounds)
            return sim, state, ledger

    def models(self, sim: Simulation, state: RunState):
        with self.grid.use_run_identity():
            return sim.population.collect_models(sim, state)


def advanced(sim: Simulation, state: RunState, rounds: int) -> tuple[RunState, Ledger]:
    records = []
    for _ in range(rounds):
        state, _, record = run_single_round(sim, state)
        records.append(record)
    return state, Ledger(tuple(records))


def in_process(sim: Simulation) -> tuple[Simulation, RunState, Ledger]:
    """The same run with all clients in this process."""
    return sim, *advanced(sim, init_run_state(sim), sim.rounds)
