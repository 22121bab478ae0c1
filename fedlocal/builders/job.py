"""A run that was built from a configuration, and the interface of engines that execute it."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol, Self, runtime_checkable

import numpy as np
import torch
from numpy.typing import NDArray
from omegaconf import DictConfig

from fedlocal.builders.data_function import DataFunction
from fedlocal.builders.image_format import ImageFormat
from fedlocal.builders.partitions_used import Partition, multiplicity
from fedlocal.data.held_out import Fold, Site
from fedlocal.data.metadata import Term, Vocabulary
from fedlocal.data.tables.machines.agreement import Schema
from fedlocal.data.tables.overview import Overview
from fedlocal.data.tables.preparation import Preparation
from fedlocal.methods.simulation import AnySimulation
from fedlocal.rounds.interfaces import Runtime
from fedlocal.rounds.metrics import Row
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.checkpoint import Checkpointing
from fedlocal.runs.record.values import NetworkDescription


@runtime_checkable
class Engine(Protocol):
    """A backend, such as Flower, whose processes rebuild a job from its overrides and run it."""

    @property
    def inner(self) -> Runtime:
        """Runtime of the clients in those processes."""
        ...

    def fill_defaults(self, cfg: DictConfig, sim: AnySimulation) -> Self:
        """Return the engine with the settings that the run and the machine decide.

        They are also written to `cfg`, so that the run stores them and a resume reuses them.
        """
        ...

    def plan_node_devices(self, sim: AnySimulation) -> list[torch.device]:
        """Return the device of each node, before the nodes have started."""
        ...

    def run_job(
        self,
        job: Job,
        folder: Path,
        about: dict[str, Any],
        sweep: str | None,
        pending_signals: Sequence[int] = (),
    ) -> list[Row]:
        """Run the job, store its results in `folder`, and return each round's metrics.

        `about` has the run's name, overrides and configuration; under "composed" it may have the
        pickled `ComposedConfig` from before the build. `sweep` names its sweep, if any. The run
        stops after the round in which an OS signal appears in `pending_signals`.
        """
        ...


@dataclass(frozen=True, eq=False)
class Job:
    """All components of one configured run.

    Attributes:
        simulation: The prepared run of a `Strategy` or a `fedlocal.Method`.
        partition: Assignment of the training examples to clients.
        labels: The label of each training example, as used for partitioning.
        has_stored_partition: Whether `partition` is that of a resumed run, unlike a new run's.
        num_bins: Number of quantiles of a numeric target that are those labels; else 0.
        num_redundant_examples: Number of stored examples beyond the first copy of each.
        trackers: Experiment trackers, of type `fedlocal.tracking.Service`.
        callbacks: Objects with hooks of `fedlocal.Callback`, which the run calls as it trains.
        engine: Runs the job in other processes; None if it runs in this process.
        checkpoint: When to save checkpoints, and whether to keep them.
        preparation: Preprocessing of a table's rows; None for other data.
        public_template: Template for a file of public column statistics, if a differentially
            private run needs one; else "".
        overview: Descriptive statistics ("Table 1") of the local table; None for other data.
        test_part: The fold or the client that is the test set; None for the dataset's test set.
        terms: The table column and scaling of each input of a binary logistic regression; else
            empty.
        compute_data_digest: Computes the dataset's hash. None if the examples are private (the hash
            would leak information), are on other machines, or depend on the seed.
        deterministic: True for deterministic cuDNN kernels, False for cuDNN's benchmark mode; None
            leaves its flags unchanged.
        accepted: The deviations that the setting `accept` lists.
        vocabulary: What token and class indices stand for; None if the dataset does not say.
        split_advice: Message that names the settings which the data's client ids chose; else "".
        images: Size and scaling of the images that the model's layers get; None for other data.
        data_function: The user's data function; None for a built-in loader.
        network: Description of the model before its first call; of client 0 if models differ.
        schema: This machine's classes, columns and input scaling in a deployment; else None.
        test_groups: The group of each example of the test set; None without groups.
        has_client_hold_out: Whether any test sets of clients come from their training examples.
        own_links: The names of the compressors that the strategy has in place of the chosen ones.
        public_sets: With a secret privacy key, the evaluation sets whose scores reveal nothing
            about the clients; else None.
    """

    simulation: AnySimulation
    partition: Partition
    labels: NDArray[np.int64]
    num_redundant_examples: int
    trackers: list[Any]
    callbacks: list[Any]
    engine: Engine | None
    checkpoint: Checkpointing
    preparation: Preparation | None = None
    public_template: str = ""
    overview: Overview | None = None
    test_part: Fold | Site | None = None
    terms: Sequence[Term] = ()
    compute_data_digest: Callable[[], str] | None = None
    deterministic: bool | None = None
    accepted: Sequence[str] = ()
    vocabulary: Vocabulary | None = None
    split_advice: str = ""
    has_stored_partition: bool = False
    num_bins: int = 0
    images: ImageFormat | None = None
    data_function: DataFunction | None = None
    network: NetworkDescription = field(default_factory=NetworkDescription)
    schema: Schema | None = None
    test_groups: NDArray[np.int64] | None = None
    has_client_hold_out: bool = True
    own_links: Mapping[str, str] = field(default_factory=dict)
    public_sets: Sequence[str] | None = None

    @property
    def strategy_simulation(self) -> Simulation:
        """The simulation narrowed to `Simulation`; valid only for the run of a `Strategy`."""
        assert isinstance(self.simulation, Simulation)
        return self.simulation

    @property
    def num_shared_examples(self) -> int:
        """Number of examples that several clients hold."""
        return int((multiplicity(self.partition) > 1).sum()) if self.num_redundant_examples else 0
