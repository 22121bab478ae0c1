"""The result of a run: its models, metrics and states, its summary, and how it is saved."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, cast

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.objective import Layout
from fedlocal.objective.gradients import LocalParts
from fedlocal.rounds.client.client import zero_fill_optimizer_states
from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.rounds.evaluations.columns import DIRECTIONS_KEY, select_direction_overrides
from fedlocal.rounds.evaluations.state_scores import get_evaluation_column_directions
from fedlocal.rounds.ledger import Ledger
from fedlocal.rounds.metrics import CLIENT_ACCURACY, Row
from fedlocal.rounds.run_state import ServerState
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.fingerprint import params_sha256
from fedlocal.runs.record.record import RunRecord, save_record
from fedlocal.runs.results.model_files import (
    delete_models,
    export_pretrained,
    save_models,
    warn_of_stale_scores,
)
from fedlocal.runs.results.result_files import (
    find_latest_metric_value,
    prepare_result_folder,
    save_ledger_and_client_scores,
    save_metrics_and_summary,
)
from fedlocal.runs.results.tensor_files import get_dp_guarantee
from fedlocal.runs.results.trained_models import (
    DeferredModelCopy,
    Separate,
    TrainedModels,
    copy_model_with_params,
    fine_tune_model_copy,
    resolve_deferred_model_copy,
    unshare_frozen_parameters,
)
from fedlocal.runs.warnings_file import write_warnings
from fedlocal.slots import Companion
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.files.selection import BEST, LAST, MODEL_ROUND, select_round
from fedlocal.utils.machine.device import get_gpu_name
from fedlocal.utils.run_warnings import WarningLog, collect_warnings, get_logger
from fedlocal.vectors.rows import LazyAttribute, materialize_rows, materialize_shared_rows
from fedlocal.vectors.trees import Tree, is_absent, is_present

if TYPE_CHECKING:
    import pandas as pd

log = get_logger(__name__)

# Metrics of the last row that a result prints.
REPR_METRICS = (
    "local_loss", "train_loss", "test_loss", "test_accuracy", "test_r2", CLIENT_ACCURACY,
    "uplink_bytes", "downlink_bytes", "sim_seconds",
)  # fmt: skip
_SCORE_PREFIXES = ("test_", "validation_", "client_", "global_client_")
# The fields that a result takes from its selected round.
_MODEL_FIELDS = ("model", "params", "client_params", "merged", "client_scores")


@dataclass(frozen=True, eq=False, repr=False)
class Result:
    """The trained models, metrics and final states of a run.

    If the run selects a round, by `checkpoint.best` or by patience, all models, parameters and
    clients' scores are those of that round, and `last` has those of the last round. The history,
    the ledger and the states always reach to the last round.

    In the shapes, K is the number of clients and P the number of shared parameters.

    Attributes:
        history: One dict of metrics per round. Bytes, steps and seconds are cumulative. A value is
            None where it is not defined.
        model: The trained global model in eval mode, or the mean model if the clients' models
            differ. Its personal parameters and personal buffers have their initial values;
            `client_model` returns the trained values. Its frozen parameters are copied when it is
            first read.
        params: The shared parameters as a flat vector, [P].
        client_params: Each client's parameters after the last synchronization, [K, P]. In an
            asynchronous run, the model that each client would receive next.
        server_state: The server's state.
        clients: The clients' states; see `client_states`.
        ledger: The bytes sent and the local steps taken in every round.
        layout: Names and shapes of the model's shared parameters, personal parameters and buffers.
        seed: Random seed of the run.
        executor: How the clients of a round were executed, including the reason if they ran one at
            a time.
        to_target: Rounds, bytes and simulated seconds needed to reach the goal's target. The values
            are None if the target was not reached; the dict is empty without a target.
        is_finished: Whether the run completed; False after an interruption.
        divergence: The reason why the guard ended the run; "" if it did not.
        best: The result after the best round, if the run keeps it (`checkpoint.best`).
        client_scores: Each evaluated client's metrics on its own test set: `client`,
            `train_examples`, `test_examples`, `loss`, `accuracy` and the run's custom metrics.
            Empty if clients are not evaluated.
        seconds: Wall-clock seconds of all rounds, split into `training`, `evaluation` and `other`.
            Their sum is the last `wall_seconds`.
        privacy: Report of the differential privacy guarantee and its assumptions; {} for a run
            without privacy.
        companion: The component that trained personalized models in addition to the global model;
            None if there is none.
        sim: The simulation that `adapted_model` trains with, in most runs without the examples;
            None after pickling.
        separate: "" if the clients share parameters. Otherwise each client has a separate model:
            "beside" if the run also has a global model, as with gossip, or "instead" if it has
            none, as with `local_only`.
        merged: The weight delta that `flora` merged into each layer of `model`, [outputs, inputs].
        training_protocol: The client optimizer, clipping and weights, which reports compare.
        budget: The summary's entries for the run's cost budget, if it has one.
        stored_warnings: The category of each warning of the run, by its text.
        exchanged: The summary's entries for the bytes that the run's processes really exchanged.
        workload: The summary's entry from which `fedlocal-clock` fits a clock to such a run.
        scoring_record: How the metrics interpret the model's outputs, and since which round.
        record: The content of `record.json`, which describes settings, data, layers and code.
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
    best: Result | None = None
    client_scores: tuple[dict[str, Any], ...] = ()
    seconds: dict[str, float] = field(default_factory=dict)
    privacy: dict[str, Any] = field(default_factory=dict)
    companion: Companion | None = None
    sim: Simulation | None = None
    separate: Separate = ""
    merged: dict[str, Tensor] = field(default_factory=dict)
    training_protocol: dict[str, Any] = field(default_factory=dict)
    budget: dict[str, Any] = field(default_factory=dict)
    stored_warnings: dict[str, str] = field(default_factory=dict)
    exchanged: dict[str, int] | None = None
    workload: dict[str, Any] | None = None
    scoring_record: dict[str, Any] | None = None
    record: dict[str, Any] | None = None
    _last: Result | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Omit the simulation when pickling: its functions and examples may not transfer."""
        expanded = {"client_params": self.client_params, "server_state": self.server_state}
        return self.__dict__ | expanded | {"model": self.model, "sim": None}

    @property
    def last(self) -> Result:
        """The result with the models of the last round; this one unless it has another round's."""
        return self._last or self

    @property
    def _models(self) -> TrainedModels:
        """A view of the models. It copies no tensor, and is not cached, so pickles omit it."""
        return TrainedModels(
            model=_get_model_without_copy(self),
            layout=self.layout,
            params=self.params,
            client_params=vars(self)["client_params"],
            averaged_buffers=get_averaged_buffers(self),
            merged=self.merged,
            clients=get_model_source(self).clients,
            companion=self.companion,
            separate=self.separate,
            sim=self.sim,
            history=get_model_source(self).history,
        )

    def _get_checked_models(self) -> TrainedModels:
        """Return `_models`, after a check that their frozen parameters are those of the run."""
        if isinstance(model := vars(self)["model"], DeferredModelCopy):
            model.check_frozen_unchanged()
        return self._models

    @property
    def has_personal(self) -> bool:
        """True if each client has a personalized model, with parts that stay on the client."""
        return self._models.has_personal

    @property
    def own_models(self) -> Literal["", "parts", "beside", "instead"]:
        """The kind of per-client models: "", "parts", "beside" or "instead".

        "" means that all clients use the global model, and "parts" that clients keep personal
        parameters or buffers. See `separate` for the other two values. `model` is a complete global
        model only with "" and "beside".
        """
        return self._models.client_model_kind

    def client_model(self, client: int) -> nn.Module:
        """Return one client's model in eval mode, including its personal parameters and buffers.

        If clients have personalized models in addition to the global model, this method returns the
        personalized model.

        Args:
            client: Client id, from 0 to K - 1.

        Raises:
            IndexError: There is no such client.
            ValueError: The client's personal parts are on another machine.
        """
        count = len(self._models.client_params)
        if not isinstance(client, int | np.integer) or not 0 <= client < count:
            raise IndexError(f"there is no client {client!r}; clients are 0 to {count - 1}")
        models = self._get_checked_models()
        model = copy_model_with_params(
            models.model, self.layout, *models.gather_client_parts(int(client))
        )
        return unshare_frozen_parameters(model)

    def adapted_model(
        self, x: Any, y: Any, steps: int = 10, lr: float | None = None, client: int | None = None
    ) -> nn.Module:
        """Fine-tune a copy of the model on the examples of a new client that did not train.

        Args:
            x: Inputs, [n, ...], shaped like the clients' inputs.
            y: Targets, [n, ...].
            steps: Number of plain local steps, with the run's loss and batch size.
            lr: Learning rate of these steps; None continues with the run's learning rate. Momentum
                and weight decay are those of the run.
            client: The client whose model to start from, 0 to K - 1; None starts from the global
                model.

        Returns:
            The fine-tuned model in eval mode. All trainable parameters are updated.

        Raises:
            ValueError: The examples do not fit the model, or the result was pickled.
        """
        if self.sim is None:
            raise ValueError(
                "a pickled or copied result cannot train models; call adapted_model before"
                " pickling or copying, or call fedlocal.simulate(result.model, [(x, y)],"
                " strategies.local_sgd(lr, steps), 1)"
            )
        model = self._get_checked_models().model if client is None else self.client_model(client)
        adapted = fine_tune_model_copy(
            model, self.sim, (x, y), steps, lr, run_length=self._models.rounds_and_steps
        )
        return unshare_frozen_parameters(adapted)

    def personal_tensors(self) -> dict[str, Tensor]:
        """Return the clients' personal parameters and buffers by name, each [K, ...].

        If clients have complete personalized models, all parameters are included.

        Raises:
            ValueError: The personal tensors are on other machines.
        """
        return self._models.gather_personal_tensors(np.arange(len(self._models.client_params)))

    def evaluated_models(self, clients: IntArray) -> tuple[Tensor, LocalParts]:
        """Return these clients' shared parameters [S, P], and personal parameters and buffers."""
        return self._models.stack_client_models(clients)

    def summary(self) -> dict[str, Any]:
        """Return the last defined value of each metric, and metadata of the run."""
        summary = {key: find_latest_metric_value(self.history, key) for key in self.history[-1]}
        if self.scoring_record is not None:
            # If a resume changed the scoring, the scores of earlier rounds are ignored.
            rows = self.history[self.scoring_record["first_round"] - 1 :] or self.history
            columns = [key for key in rows[-1] if key.startswith(_SCORE_PREFIXES)]
            summary |= {key: find_latest_metric_value(rows, key) for key in columns}
            summary["scoring"] = self.scoring_record
        summary |= self.exchanged or {}
        summary |= self.to_target
        summary |= self.budget
        if self.best is not None:
            row = self.best.history[-1]
            summary["best_round"] = row["round"]
            summary[MODEL_ROUND] = get_model_source(self).history[-1]["round"]
            for key in row:
                if key.startswith(("test_", "validation_")) or key == CLIENT_ACCURACY:
                    summary[f"best_{key}"] = row[key]
        summary |= {f"{part}_seconds": seconds for part, seconds in self.seconds.items()}
        summary["seed"] = self.seed
        summary["num_parameters"] = len(self.params)
        summary["params_sha256"] = params_sha256(self.last.params)
        summary["device"] = str(self.params.device)
        if gpu_name := get_gpu_name(self.params.device):
            summary["device_name"] = gpu_name
        summary["executor"] = self.executor
        summary["divergence"] = self.divergence
        if directions := _find_higher_is_better_flags(self.sim, self.history):
            summary[DIRECTIONS_KEY] = directions
        if self.privacy:
            summary["privacy"] = self.privacy
        if self.companion is not None:
            summary["companion"] = type(self.companion).__name__
        if self.own_models:
            summary["own_models"] = self.own_models
        return summary

    def save_files(self, folder: Path, adapter_only: bool = False) -> None:
        """Write models, `ledger.npz`, and `clients.csv` of evaluated clients; see `save`."""
        delete_models(folder, LAST)
        for result, suffix in list_saved_results(self):
            save_models(
                result._get_checked_models(),
                folder,
                suffix=suffix,
                guarantee=get_dp_guarantee(self.privacy),
                adapter_only=adapter_only,
            )
        save_ledger_and_client_scores(self.ledger, self.client_scores, folder)
        warn_of_stale_scores(get_model_source(self).history)
        if self.companion is not None and self._models.has_personal_parts:
            log.warning(
                "the personalized models are saved, which give client_*; train_* and test_* are"
                " scores of the global model with each client's personal parts, and these parts are"
                " not saved"
            )
        elif self.client_scores and not self.own_models:
            # FedACG, for example, broadcasts a look-ahead model.
            received = self._models.client_params[0]
            if self.params.isfinite().all() and not torch.equal(received, self.params):
                log.warning(
                    "client_* and clients.csv are scores of the model that clients receive; the"
                    " method outputs another model, which is saved and gives train_* and test_*"
                )

    def save_pretrained(self, folder: str | Path) -> Path:
        """Save the adapters of `model` for `peft.PeftModel.from_pretrained(base, folder)`.

        The weight changes in `merged` are saved as full-rank adapters, which apply to the unchanged
        base model. A Transformers model without adapters is saved completely. If clients have
        personal parameters or personalized models, the subdirectories `clients/0`, `clients/1`, ...
        hold each client's adapters.

        Args:
            folder: The output directory.

        Raises:
            ValueError: The model is not a peft or Transformers model, and does not contain exactly
                one such model.
        """
        return export_pretrained(
            self._get_checked_models(), Path(folder), get_dp_guarantee(self.privacy)
        )

    def save(self, folder: str | Path, **settings: bool | int | float | str) -> Path:
        """Write a run folder that `fedlocal-report` can read, replacing an earlier saved result.

        Args:
            folder: The output directory, which is created if it does not exist.
            settings: Values that identify the run in tables and plots, for example
                strategy="vrl_sgd", H=10. The option `adapter_only=True` is no such value: it writes
                a peft model's `adapter/` in place of `model.safetensors`.

        Raises:
            ValueError: The folder holds a run of the `fedlocal` command.
        """
        folder = Path(folder)
        adapter_only = bool(settings.pop("adapter_only", False))
        prepare_result_folder(folder, _get_model_without_copy(self))
        with collect_warnings(WarningLog(self.stored_warnings)) as collected:
            self.save_files(folder, adapter_only)
        write_warnings(folder, collected.messages, owner_only=bool(self.privacy))
        summary = self.summary() | {"protocol": self.training_protocol}
        summary |= self.workload or {}
        if self.record is not None:
            save_record(folder, RunRecord(**self.record))
        save_metrics_and_summary(self.history, summary, settings, folder)
        return folder

    def to_pandas(self) -> pd.DataFrame:
        """Return the history as a DataFrame indexed by round, with NaN for undefined values."""
        import pandas as pd

        return pd.DataFrame(self.history).set_index("round")

    @property
    def client_states(self) -> Tree:
        """The clients' states, with every tensor [K, ...]. Each access gathers them again.

        Optimizer state that is reset in every round has its values after each client's last
        round. It is not stored if the K models have more than 2^22 trained parameters in total,
        or if the run's checkpoint had none. It is then zeros, with a warning, and () in a pickled
        result.
        """
        table = self.clients
        if not isinstance(table, ClientTable):
            return table
        if self.sim is None:
            return table.everyone()
        stored = table.everyone()
        states = zero_fill_optimizer_states(stored, self.sim.strategy, self.sim.start, len(table))
        if is_present(states.inner) and is_absent(stored.inner):
            log.warning(
                "client_states.inner is zero: buffers that rounds reset are not stored if the"
                " clients have more than 2^22 parameters in total, or if its checkpoint had none"
            )
        return states

    def __repr__(self) -> str:
        row = self.history[-1] if self.history else {}
        values = {key: row[key] for key in REPR_METRICS if row.get(key) is not None}
        metrics = "".join(
            f", {key}={value:.6g}" if isinstance(value, float) else f", {key}={value}"
            for key, value in values.items()
        )
        ended = "" if self.is_finished else ", interrupted"
        return (
            f"Result(rounds={len(self.history)}, parameters={self.params.numel()}{metrics}{ended})"
        )


def select_models(last: Result) -> Result:
    """Return a run's result, given that with the models of its last round and with its `best`."""
    best = last.best
    selected_round = best and select_round(len(best.history), last.divergence)
    if selected_round in (None, len(last.history)):
        return last
    # `copy` and `replace` would compute the fields that are lazy.
    selected = object.__new__(type(last))
    vars(selected).update(vars(last), _last=last)
    vars(selected).update({name: vars(best)[name] for name in _MODEL_FIELDS})
    # So that saving `last` saves its own models alone.
    vars(last)["best"] = None
    return selected


def get_model_source[R: Result](result: R) -> R:
    """Return the result after the round whose models `result` has, with that round's states."""
    return result if result.last is result else cast(R, result.best)


def list_saved_results[R: Result](result: R) -> list[tuple[R, str]]:
    """Return each result whose models a run folder holds, with the suffix of its files."""
    saved = ((result, ""), (result.best, BEST), (result._last, LAST))
    return [(cast(R, each), suffix) for each, suffix in saved if each is not None]


def set_result_fields(result: Result, **values: Any) -> None:
    """Set fields that describe the whole run, also in `result.best` and `result.last`."""
    for each in (result, result.best or result, result.last):
        vars(each).update(values)


def _get_model_without_copy(result: Result) -> nn.Module:
    """Return the result's model without copying its frozen parameters."""
    model = vars(result)["model"]
    return model.module if isinstance(model, DeferredModelCopy) else model


def get_averaged_buffers(result: Result) -> Tree:
    """Return the server's average of model buffers, such as BatchNorm statistics, [B], or ().

    They belong to `result.model`, and are read without materializing the whole server state.
    """
    return vars(get_model_source(result))["server_state"].buffers


# Inside the class body, the dataclass would treat these descriptors as defaults of the fields.
Result.model = LazyAttribute("model", resolve_deferred_model_copy)  # type: ignore[assignment]
Result.client_params = LazyAttribute("client_params", materialize_rows)  # type: ignore[assignment]
Result.server_state = LazyAttribute("server_state", materialize_shared_rows)  # type: ignore[assignment]


def _find_higher_is_better_flags(sim: Simulation | None, history: list[Row]) -> dict[str, bool]:
    """Return whether higher is better, by metric column, as the run's metrics declare it.

    Columns are omitted if their direction can be inferred from their name, as for "test_loss".
    """
    if sim is None:
        return {}
    # Only the history knows the columns of a `ModelMetric`.
    score_columns = (
        column for row in history[-1:] for column in row if column.startswith(_SCORE_PREFIXES)
    )
    directions = {column: sim.metrics.find_direction(column) for column in score_columns}
    # The metric's direction does not apply to its count or its standard deviation over clients.
    columns = (directions | get_evaluation_column_directions(sim)).items()
    return select_direction_overrides(
        {name: is_maximized for name, is_maximized in columns if not name.endswith(("_n", "_std"))}
    )
