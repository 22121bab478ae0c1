"""Every method either gives the numbers of the plain run, or is refused with a reason."""

from itertools import product

import numpy as np
import pytest
from safetensors.numpy import load_file

from fedlocal import read_rows
from fedlocal.builders.run import build
from fedlocal.flower import FedLocal
from fedlocal.flower.secure.maskable import check_supports_secure_aggregation
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from tests.support.flower.lab import ADAPTED
from tests.support.flower.maskable_methods import (
    FIRST,
    NEEDS,
    OTHERS,
)
from tests.support.flower.traffic import SECURE, masked_payloads, run
from tests.support.strategies_in_conf import FILES, OF_ADAPTERS

pytestmark = pytest.mark.extended

# `pooled` has one client.
REFUSED = sorted({*FILES} - {*FIRST, *OTHERS, *OF_ADAPTERS, "own", "pooled"})


def assert_as_plain(lab, overrides, tolerance):
    """Compare the model that a site receives, and the losses."""
    found = []
    for secure in (False, True):
        order = "auto" if secure else "round"
        run(lab, f"{overrides} batch_order={order}", f"{secure}-{tolerance}", secure)
        files = sorted(lab.model_at("north").rglob("*.safetensors"))
        tensors = [one.ravel() for file in files for _, one in sorted(load_file(file).items())]
        losses = [row["local_loss"] for row in read_rows(lab.folder)]
        found.append(np.concatenate([*tensors, losses]))
    assert files and masked_payloads(lab)
    np.testing.assert_allclose(*found, rtol=0, atol=tolerance, equal_nan=False)


# The states of the server act only in later rounds.
PRECISIONS = {"float32": ("rounds=1", 1e-6), "float64": ("rounds=4", 1e-10)}
USUAL = {*product(FIRST, ["float64"]), ("des_loc", "float32")}


@pytest.mark.parametrize(
    ("name", "dtype"),
    [
        pair if pair in USUAL else pytest.param(*pair, marks=pytest.mark.slow)
        for pair in product([*FIRST, *OTHERS], PRECISIONS)
    ],
)
def test_a_masked_run_has_the_numbers_of_the_plain_run(lab, name, dtype):
    lab.share_data("K=4 evaluate.clients=false")
    rounds, tolerance = PRECISIONS[dtype]
    assert_as_plain(lab, f"strategy={name} {NEEDS.get(name, '')} {rounds} dtype={dtype}", tolerance)


@pytest.mark.parametrize(
    "overrides",
    [
        "strategy=fednova period=epochs model.batch_norm=true",
        "strategy=scaffold strategy.option=I strategy.weights=examples",
        "strategy=scaffold strategy.form=niid_bench strategy.momentum=0.9 strategy.weights=uniform",
        "strategy=fednova strategy.form=flower period=epochs downlink=qsgd",
        pytest.param("strategy=fednova strategy.form=flower period=epochs", marks=pytest.mark.slow),
        "strategy=vrl_sgd strategy.drift_rate=0.5 downlink=topk downlink.compressor.ratio=0.3",
        "strategy=adamw batch_size=0 clip_norm=0.01",
        pytest.param("downlink=qsgd", marks=pytest.mark.slow),
        "strategy=scaffold rate=cosine rate.rounds=1 rate.last=0",
    ],
)
def test_sites_of_unequal_sizes_with_options(lab, overrides):
    assert_as_plain(lab, f"{overrides} rounds=3", 1e-10)


def test_simulated_sites_with_noise_from_the_seed(lab):
    lab.share_data("K=4")
    assert_as_plain(lab, "privacy=example privacy.noise=2 privacy.seed=0 rounds=3", 1e-10)


def test_adapters_are_masked_if_the_server_averages_their_factors(lab):
    lab.model = ADAPTED
    assert_as_plain(lab, "strategy=ffa_lora rounds=1 dtype=float32", 1e-6)
    for name in ("flex_lora", "flora"):
        with pytest.raises(ConfigError, match="reads each client's update"):
            run(lab, f"strategy={name}")


def test_gradients_are_weighted_by_their_numbers_of_targets(lab):
    """A loss that ignores one class counts fewer targets in some batches, or none."""
    loss = "loss=own loss._target_=torch.nn.CrossEntropyLoss +loss.ignore_index=1"
    assert_as_plain(lab, f"strategy=adamw H=1 batch_size=2 rounds=8 {loss}", 1e-10)


@pytest.mark.slow
@pytest.mark.integration
def test_flowers_engine_masks_with_throwaway_keys(cli, here):
    words = "strategy=vrl_sgd K=4 rounds=2 device=cpu batch_order=round".split()
    engine = "runtime=flower", SECURE, "runtime.cpus=2"
    assert "runtime.supernodes=3" in cli(*words, *engine).err
    assert cli(*words, *engine, "runtime.supernodes=3", "hydra.run.dir=masked").code == 0
    assert cli(*words, "hydra.run.dir=plain").code == 0
    masked, plain = (load_file(here / one / "model.safetensors") for one in ("masked", "plain"))
    assert max(np.abs(masked[key] - plain[key]).max() for key in plain) < 1e-6
    assert '"secure_aggregation": true' in (here / "masked/summary.json").read_text()


@pytest.mark.parametrize("name", REFUSED)
def test_the_other_methods_are_refused(name):
    sim = build(compose(f"strategy={name} K=4 dataset=synthetic batch_order=round").cfg).simulation
    with pytest.raises(ConfigError, match=r"is refused: .*(each client|compresses updates)"):
        check_supports_secure_aggregation(sim)


@pytest.mark.parametrize(
    ("overrides", "reason"),
    [
        ("participation=0.5", "participation=0.5 can leave clients out"),
        ("runtime.min_nodes=2", "min_nodes=2 can leave sites out"),
        ("batch_order=epoch", "batch_order=epoch, two masked sums could repeat"),
        ("sampling=oort", "sampling can leave clients out"),
        ("deadline.seconds=1", "deadline can leave clients out"),
        ("mixing=median", "mixing=Median reads each client's update"),
        ("strategy=local_sgd strategy.average_shift=1", "reads each client's model"),
        ("guard=skip", "guard=skip reads each client's update"),
        ("guard.factor=10", "guard.factor reads the norm"),
        ("diagnostics=true", "diagnostics reads each client's update"),
        ("privacy=client privacy.noise=1", "the server clips each client's update"),
        ("strategy=scaffold period=epochs", "under two weightings"),
        ("strategy=scaffold strategy.option=I period=epochs", "under two weightings"),
        ("strategy=mime period=epochs", "under two weightings"),
    ],
)
def test_settings_that_could_reveal_a_site_are_refused(lab, overrides, reason):
    with pytest.raises(ConfigError, match=reason):
        run(lab, overrides)
    assert not masked_payloads(lab)


def test_a_flower_strategy_does_not_run_unmasked_instead():
    with pytest.raises(ConfigError, match="which secure aggregation needs"):
        FedLocal(f"runtime=flower {SECURE}")
