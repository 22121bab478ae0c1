"""The result of a run."""

import logging
import shutil
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.objective import Layout
from fedlocal.objective.gradients import LocalParts
from fedlocal.rounds.checkpoints.fingerprint import params_sha256
from fedlocal.rounds.client_table import ClientTable
from fedlocal.rounds.directions import DECLARED, beyond_names
from fedlocal.rounds.ledger import Ledger
from fedlocal.rounds.metrics import CLIENT_ACCURACY, Row, columns_of
from fedlocal.rounds.population import local_parts
from fedlocal.rounds.reset_buffers import all_with_buffers
from fedlocal.rounds.results.own_models import (
    adapted,
    fill,
    filled,
    given_parts,
    own_models,
    with_tied_names,
)
from fedlocal.rounds.results.pretrained import (
    ADAPTER,
    CLIENTS,
    has_adapters,
    has_stored_base,
    save_pretrained,
)
from fedlocal.rounds.results.result_files import last_defined, save_tensors
from fedlocal.rounds.results.result_folder import clear_run_folder, save_metrics, save_tables
from fedlocal.rounds.results.row_files import save_rows
from fedlocal.rounds.results.save_warnings import (
    warn_of_earlier_scores,
    warn_of_lost_buffers,
    warn_of_other_broadcast,
    warn_of_replaced_parts,
)
from fedlocal.rounds.run_state import ServerState
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Companion
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.device import product_name
from fedlocal.vectors.lazy_rows import LazyRows, MadeWhenRead, all_rows
from fedlocal.vectors.running_sums import consecutive_blocks
from fedlocal.vectors.shared_rows import unshared
from fedlocal.vectors.trees import Tree, expand, take

if TYPE_CHECKING:
    import pandas as pd

log = logging.getLogger(__name__)

# Metrics of the last row that a result prints.
SHOWN = (
    "local_loss", "train_loss", "test_loss", "test_accuracy", "test_r2", CLIENT_ACCURACY,
    "uplink_bytes", "downlink_bytes", "sim_seconds",
)  # fmt: skip


Separate = Literal["", "beside", "instead"]


@dataclass(frozen=True, eq=False, repr=False)
class Result:
    """Result of a run.

    Attributes:
        history: One dict of metrics per round; bytes, steps and seconds are cumulative, None
            where a quantity is not defined.
        model: The trained module in eval mode (the mean model where clients differ). Personal
            parameters and personal buffers in it are those of the start: see `client_model`.
        params: The shared parameters, [P].
        client_params: Each client's model after the last synchronisation, [K, P]; in an
            asynchronous run the model that each would read next.
        server_state: The server's state.
        clients: The clients' states; see `client_states`.
        ledger: Bytes and local steps of every round.
        layout: Names and shapes of the model's shared, personal and buffered parts.
        seed: Seed of the run.
        executor: Execution of a cohort, with the reason where clients ran one at a time.
        to_target: Rounds, bytes and simulated seconds until the goal's target, None where it was
            not reached; {} without one.
        is_finished: Whether the run reached its end; False after an interruption.
        divergence: Why the guard ended the run; "" if it did not.
        best: The result after the best round, where the run keeps it (`checkpoint.best`).
        client_scores: Metrics of each evaluated client on its own test examples, after the last
            round: `client`, `train_examples`, `test_examples`, `loss`, `accuracy` and the run's own
            ones; empty where clients are not evaluated.
        seconds: Measured seconds of all rounds by what they were for: `training`, `evaluation` and
            `other`. Their sum is the last `wall_seconds`.
        privacy: What a reader must know of the guarantee (`Account.report`); {} without one.
        companion: What trained the clients' own models beside the shared one; None without any.
        sim: What further models are trained with, mostly without examples; None once pickled.
        separate: "" where clients share parameters. Else each has a model of its own: "beside" the
            shared one of the run, as with gossip, or "instead" of one, as with `local_only`.
        merged: What `flora` has added to the weight of each layer of `model`, [outputs, inputs].
    """

    history: list[Row]
    model: nn.Module
    params: Tensor
    client_params: Tensor
    server_state: ServerState
    clients: Tree
    ledger: Ledger
    layout: Layout
    executor: str
    seed: int = 0
    to_target: dict[str, float | None] = field(default_factory=dict)
    is_finished: bool = True
    divergence: str = ""
    best: "Result | None" = None
    client_scores: tuple[dict[str, Any], ...] = ()
    seconds: dict[str, float] = field(default_factory=dict)
    privacy: dict[str, Any] = field(default_factory=dict)
    companion: Companion | None = None
    sim: Simulation | None = None
    separate: Separate = ""
    merged: dict[str, Tensor] = field(default_factory=dict)

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the run, whose functions and examples may not fit into another process."""
        whole = {"client_params": self.client_params, "server_state": self.server_state}
        return self.__dict__ | whole | {"sim": None}

    @property
    def _rows(self) -> Tensor | LazyRows:
        """`client_params`, without gathering them."""
        return vars(self)["client_params"]

    @property
    def has_personal(self) -> bool:
        """Whether parts of the model stay with the clients, so that each has a model of its own."""
        return self.companion is not None or self._keeps_parts

    @property
    def own_models(self) -> Literal["", "parts", "beside", "instead"]:
        """Name what clients have of their own: "parts", or see `separate`; "" for nothing.

        Only "" and "beside" leave a whole model for everybody in `model`.
        """
        if self._keeps_parts:
            return "parts"
        return self.separate or ("" if self.companion is None else "beside")

    @property
    def _keeps_parts(self) -> bool:
        averaged = averaged_buffers(self) != () or not self.layout.buffers.names
        return bool(self.layout.personal.names) or not averaged

    def client_model(self, client: int) -> nn.Module:
        """Return one client's model in eval mode, its personal parts included.

        Where clients have models of their own beside the shared one, it is that model.

        Args:
            client: 0 to K - 1.

        Raises:
            IndexError: There is no such client.
            ValueError: The client's personal parts are on another machine.
        """
        count = len(self._rows)
        if not isinstance(client, int | np.integer) or not 0 <= client < count:
            raise IndexError(f"there is no client {client!r}; clients are 0 to {count - 1}")
        return filled(self.model, self.layout, *self._parts_of(int(client)))

    def _parts_of(self, client: int) -> tuple[Tensor, LocalParts]:
        """Return the shared parameters [P] and the other parts of one client's model."""
        models, kept = self._kept(np.array([client]))
        return self._rows[client] if models == () else models[0], take(kept, 0)

    def adapted_model(
        self, x: Any, y: Any, steps: int = 10, lr: float | None = None, client: int | None = None
    ) -> nn.Module:
        """Return a model for somebody who did not train: one after local steps on their examples.

        Args:
            x: Inputs, [n, ...], like those of the clients.
            y: Targets, [n, ...].
            steps: Plain local steps, with the run's loss and batch size.
            lr: Their step size; None continues the run's own. Momentum and weight decay stay.
            client: Whose model to begin with, 0 to K - 1; None for the shared one.

        Returns:
            The model in eval mode. All of its trained parameters take the steps.

        Raises:
            ValueError: The examples do not fit the model, or the result was pickled.
        """
        if self.sim is None:
            raise ValueError(
                "a pickled or copied result leaves behind what trains models; adapt before, or call"
                " fedlocal.simulate(result.model, [(x, y)], strategies.local_sgd(lr, steps), 1)"
            )
        model = self.model if client is None else self.client_model(client)
        return adapted(model, self.sim, (x, y), steps, lr, self._end)

    def personal_tensors(self) -> dict[str, Tensor]:
        """Return the clients' personal parameters and buffers by name, each [K, ...].

        Where clients have whole models of their own, these are all parameters.

        Raises:
            ValueError: They are on other machines.
        """
        return self._personal_tensors(np.arange(len(self._rows)))

    def _personal_tensors(self, clients: IntArray) -> dict[str, Tensor]:
        models, kept = self._kept(clients)
        named = {}
        for spec, rows in given_parts(self.layout, models, kept):
            named |= spec.named(rows)
        return named

    def evaluated_models(self, clients: IntArray) -> tuple[Tensor, LocalParts]:
        """Return the shared parameters [S, P] and other parts of the models that clients use."""
        averaged = expand(averaged_buffers(self), len(clients))
        if not self.own_models:
            return expand(self.params, len(clients)), LocalParts((), averaged)
        models, kept = self._kept(clients)
        parts = kept._replace(buffers=averaged) if kept.buffers == () else kept
        return self._rows[clients] if models == () else models, parts

    def _kept(self, clients: IntArray) -> tuple[Tree, LocalParts]:
        """Return what these clients' models do not share, every tensor [S, ...].

        First the parameters of whole models of their own, [S, P]; () where there are none.
        """
        received = self._rows[torch.from_numpy(clients).to(self.params.device)]
        separate = received if self.separate else ()
        if not isinstance(self.clients, ClientTable):
            if self.has_personal:
                raise ValueError("personal parts of a model never leave the clients' machines")
            return separate, LocalParts()
        states = self.clients.take(clients)
        if self.companion is None:
            return separate, states.own.parts
        own = local_parts(states.own, averaged_buffers(self), len(clients))
        return own_models(self.companion, self.sim, clients, states, received, own, self._end)

    @property
    def _end(self) -> tuple[int, int]:
        """Number of rounds, and of local steps."""
        return len(self.history), self.history[-1]["local_steps"] if self.history else 0

    def summary(self) -> dict[str, Any]:
        """Return the last defined value of each metric, and facts about the run."""
        return {
            **{key: last_defined(self.history, key) for key in self.history[-1]},
            **self.to_target,
            **self._best(),
            **{f"{part}_seconds": seconds for part, seconds in self.seconds.items()},
            "seed": self.seed,
            "num_parameters": len(self.params),
            "params_sha256": params_sha256(self.params),
            "device": str(self.params.device),
            **({"device_name": name} if (name := product_name(self.params.device)) else {}),
            "executor": self.executor,
            "divergence": self.divergence,
            **({DECLARED: declared} if (declared := self._declared_directions()) else {}),
            **({"privacy": self.privacy} if self.privacy else {}),
            **({} if self.companion is None else {"companion": type(self.companion).__name__}),
            **({"own_models": self.own_models} if self.own_models else {}),
        }

    def _declared_directions(self) -> dict[str, bool]:
        """Return the directions of the columns of the user's metrics that their names lack."""
        if self.sim is None:
            return {}
        # A count or a deviation over clients is no result of the metric.
        columns = columns_of(self.sim).items()
        return beyond_names({c: up for c, up in columns if not c.endswith(("_n", "_std"))})

    def _best(self) -> dict[str, Any]:
        """Return the best round and its evaluation."""
        if self.best is None:
            return {}
        found = self.best.history[-1]
        columns = [
            key
            for key in found
            if key.startswith(("test_", "validation_")) or key == CLIENT_ACCURACY
        ]
        return {"best_round": found["round"]} | {f"best_{key}": found[key] for key in columns}

    def save_files(self, folder: Path) -> None:
        """Write models, `ledger.npz`, and `clients.csv` where clients were evaluated."""
        for result, kind in ((self, ""), (self.best, ".best")):
            if result is not None:
                result._save_models(folder, kind)
        save_tables(self.ledger, self.client_scores, folder)
        warn_of_earlier_scores(self.history)
        if self.companion is not None and self._keeps_parts:
            warn_of_replaced_parts()
        elif self.client_scores and not self.own_models:
            warn_of_other_broadcast(self._rows[0], self.params)

    def _save_models(self, folder: Path, kind: str) -> None:
        """Write the shared model or its adapters, and the clients' personal tensors.

        `kind` is the suffix of the names: "" or ".best".
        """
        if has_stored_base(self.model):
            self.save_pretrained(folder / f"{ADAPTER}{kind}")
            (folder / f"model{kind}.safetensors").unlink(missing_ok=True)
        else:
            path, tensors = folder / f"model{kind}.safetensors", self.model.state_dict()
            save_tensors(tensors, path)
            warn_of_lost_buffers(self.layout.buffers.names, tensors, path)
        # Personal tensors of remote clients stay on their machines.
        if self.own_models and isinstance(self.clients, ClientTable):
            count = len(self.clients)
            blocks = map(self._personal_tensors, consecutive_blocks(count, len(self.params)))
            named = (with_tied_names(block, self.model) for block in blocks)
            save_rows(named, count, folder / f"personal{kind}.safetensors")

    def save_pretrained(self, folder: str | Path) -> Path:
        """Write the adapters of `model`, for `peft.PeftModel.from_pretrained(base, folder)`.

        What is `merged` is written as adapters of full rank, which suit the unchanged base. A model
        of Transformers without adapters is written whole. Where clients have personal parameters or
        models of their own, `clients/0`, `clients/1`, ... in the folder have the adapters of each.

        Raises:
            ValueError: The model is none of peft or Transformers, and does not hold exactly one.
        """
        trained = {name for spec in self.layout for name in spec.names} - self.layout.shared.held
        folder = Path(folder)
        save_pretrained(self.model, sorted(trained), self.merged, folder)
        if has_adapters(self.model):
            shutil.rmtree(folder / CLIENTS, ignore_errors=True)
            for client, model in enumerate(self._client_models()):
                save_pretrained(model, (), self.merged, folder / CLIENTS / str(client))
        if self.own_models in ("parts", "instead"):
            where = f"are in {folder / CLIENTS}" if (folder / CLIENTS).is_dir() else "are not saved"
            log.warning("%s has no client's trained model; their personal ones %s", folder, where)
        return folder

    def _client_models(self) -> Iterator[nn.Module]:
        """Yield one module with each client's own model in turn; nothing if they have none here."""
        if not self.own_models or not isinstance(self.clients, ClientTable):
            return
        model = deepcopy(self.model)
        for client in range(len(self.clients)):
            yield fill(model, self.layout, *self._parts_of(client))

    def save(self, folder: str | Path, **settings: bool | int | float | str) -> Path:
        """Write a run folder that `fedlocal-report` reads, in place of an earlier result.

        Args:
            folder: Created if there is none.
            settings: Values that distinguish the run in tables and curves, for example
                strategy="vrl_sgd", H=10.

        Raises:
            ValueError: The folder holds a run of the command.
        """
        folder = Path(folder)
        clear_run_folder(folder, self.model)
        self.save_files(folder)
        save_metrics(self.history, self.summary(), settings, folder)
        return folder

    def to_pandas(self) -> "pd.DataFrame":
        """Return the history as a DataFrame by round, NaN where a value is undefined."""
        import pandas as pd

        return pd.DataFrame(self.history).set_index("round")

    @property
    def client_states(self) -> Tree:
        """The clients' states, every tensor [K, ...]; gathered at each call.

        Optimizer buffers that every round resets are zeros, as at the start of the next round.
        """
        table = self.clients
        if not isinstance(table, ClientTable):
            return table
        if self.sim is None:
            return table.everyone()
        stored = table.everyone()
        states = all_with_buffers(stored, self.sim.strategy, self.sim.start, len(table))
        if states.inner != () and stored.inner == ():
            log.warning("client_states.inner is zero: buffers that rounds reset are not stored")
        return states

    def __repr__(self) -> str:
        row = self.history[-1] if self.history else {}
        values = {key: row[key] for key in SHOWN if row.get(key) is not None}
        shown = "".join(
            f", {key}={value:.6g}" if isinstance(value, float) else f", {key}={value}"
            for key, value in values.items()
        )
        ended = "" if self.is_finished else ", interrupted"
        return f"Result(rounds={len(self.history)}, parameters={self.params.numel()}{shown}{ended})"


def averaged_buffers(result: Result) -> Tree:
    """Return `result.server_state.buffers`, without making the whole stacks of that state."""
    return vars(result)["server_state"].buffers


# Set after the class is made: a dataclass would take it for the default of the field.
Result.client_params = MadeWhenRead("client_params", all_rows)  # type: ignore[assignment]
Result.server_state = MadeWhenRead("server_state", unshared)  # type: ignore[assignment]
