"""The setting `deterministic` holds wherever a run calls its model, and is restored afterwards."""

import json
from collections import defaultdict
from itertools import count

import pytest
import torch
from torch import nn
from torch.backends import cudnn

import fedlocal
from fedlocal.utils import torch_private
from strategies import local_sgd

# cudnn.deterministic and cudnn.benchmark.
FLAGS = {True: (True, False), False: (False, True)}
# The flags at the calls of each model, by the mode in which it was built if it is tagged.
SEEN = defaultdict(list)
SMALL = (
    *("dataset.limit=100", "partition=iid", "K=2", "H=1", "rounds=2"),
    *("model=own", f"model._target_={__name__}.Watched"),
)
CLIENTS = [(torch.eye(4, 64), torch.arange(4))] * 2
CALLS = count()


def flags():
    return cudnn.deterministic, cudnn.benchmark


class Watched(nn.Linear):
    def __init__(self, input_shape=(64,), num_outputs=10, tagged=False):
        super().__init__(64, num_outputs)
        self.tag = cudnn.deterministic if tagged else None

    def forward(self, x):
        SEEN[self.tag].append(flags())
        return super().forward(x)


def assert_held(expected, tag=None, builds=1):
    """Only the four calls of the trial that compares bits may have other flags."""
    others = [each for each in SEEN[tag] if each != expected]
    assert set(others) <= {FLAGS[True]} and len(others) <= 4 * builds < len(SEEN[tag])


@pytest.fixture(autouse=True)
def flags_of_the_program(monkeypatch):
    SEEN.clear()
    monkeypatch.setattr(cudnn, "deterministic", True)
    monkeypatch.setattr(cudnn, "benchmark", True)
    yield
    assert flags() == (True, True)


def simulate(model, **given):
    return fedlocal.simulate(model, CLIENTS, local_sgd(0.1, 1), 2, device="cpu", **given)


@pytest.mark.parametrize("deterministic", [True, False, None])
def test_simulate(deterministic):
    simulate(Watched(), test=CLIENTS[0], deterministic=deterministic)
    assert_held(FLAGS.get(deterministic, (True, True)))


def test_the_flags_are_restored_after_an_error():
    with pytest.raises(ZeroDivisionError):
        simulate(Watched(), on_round=lambda row: 1 / 0, deterministic=False)


class AddsAtomically(nn.Linear):
    def forward(self, x):
        return super().forward(x) * (1 if cudnn.deterministic else 1 + 2e-7 * (next(CALLS) % 3))


def test_a_kernel_that_is_not_deterministic_is_no_state_of_the_model():
    assert simulate(AddsAtomically(64, 4), deterministic=False).divergence in (None, "")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ((), FLAGS[True]),
        (("deterministic=false",), FLAGS[False]),
        (("deterministic=null",), (True, True)),
    ],
)
def test_the_command(cli, caplog, given, expected):
    outcome = cli(*SMALL, *given)
    assert (outcome.code, outcome.err, caplog.text) == (0, "", "")
    assert "reads" not in outcome.out
    assert_held(expected)


def test_other_values_are_refused(cli):
    assert cli("deterministic=1").refused == (
        "fedlocal: deterministic must be true, false or null (None), got 1"
    )


@pytest.mark.extended
@pytest.mark.parametrize(
    "values",
    [
        *(pytest.param(one, marks=pytest.mark.slow) for one in ("true", "false", "true,false")),
        "false,true",
    ],
)
def test_stacked_jobs_of_different_lengths(cli, values):
    swept = f"deterministic={values}", "rounds=1,3", "+model.tagged=true"
    outcome = cli("-m", "hydra/launcher=stacked", *SMALL[:4], *SMALL[5:], *swept)
    assert outcome.code == 0, outcome.err
    for value in json.loads(f"[{values}]"):
        assert_held(FLAGS[value], value, builds=2)


@pytest.mark.extended
def test_a_report_joins_runs_that_lack_the_key(cli, here):
    from fedlocal import read_runs
    from fedlocal.report.selection.groups import group_runs
    from fedlocal.utils.files.run_layout import CHECKSUMS

    for seed in "01":
        assert cli(*SMALL, f"seed={seed}", f"hydra.run.dir={seed}").code == 0
    summary = json.loads((here / "0/summary.json").read_text())
    del summary["config"]["deterministic"]
    (here / "0/summary.json").write_text(json.dumps(summary | {"format": 4}))
    (here / "0" / CHECKSUMS).unlink()
    assert len(group_runs(read_runs([here / "0", here / "1"]))) == 1


@pytest.mark.extended
@pytest.mark.parametrize("deterministic", [True, False])
def test_other_processes_of_torchrun(monkeypatch, tmp_path, deterministic):
    import torch.distributed as dist

    from fedlocal.builders.run import build
    from fedlocal.jobs import run
    from fedlocal.settings.compose import compose

    monkeypatch.setenv("RANK", "0")
    dist.init_process_group("gloo", init_method=f"file://{tmp_path}/met", rank=0, world_size=1)
    try:
        job = build(compose(f"{' '.join(SMALL)} runtime=distributed {deterministic=}").cfg)
        monkeypatch.setattr(run, "has_multiple_ranks", lambda _: True)
        SEEN.clear()
        run.run_follower_rank(job)
    finally:
        dist.destroy_process_group()
    assert set(SEEN[None]) == {FLAGS[deterministic]}


@pytest.mark.extended
@pytest.mark.parametrize("deterministic", [True, False])
def test_nodes_and_strategy_of_flower(deterministic):
    from flwr.serverapp import ServerApp

    from fedlocal.flower import FedLocal, run_in_process
    from fedlocal.flower.client_app import app

    strategy = FedLocal(f"{' '.join(SMALL)} {deterministic=}")
    server = ServerApp()
    server.main()(lambda grid, context: strategy.start(grid, strategy.initial_arrays(), 2))
    run_in_process(server, app, 2)
    assert len(strategy.history) == 2
    assert_held(FLAGS[deterministic], builds=2)


@pytest.mark.parametrize(
    ("device", "deterministic", "asked"),
    [("gpu", True, True), ("gpu", False, False), ("cpu", True, False)],
)
def test_the_compiler_is_asked_for_deterministic_reductions(gpu, device, deterministic, asked):
    from torch import _inductor

    def compiler(graph, inputs, dynamic_shapes, options):
        with _inductor.config.patch(options.get("config_patches", {})):
            return _inductor.config.deterministic

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_inductor, "standalone_compile", compiler)
        patch.setattr(cudnn, "deterministic", deterministic)
        assert torch_private.compile_with_inductor(None, [torch.ones(1, device=device)]) is asked
