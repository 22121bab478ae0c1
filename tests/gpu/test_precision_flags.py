"""Torch's flags for TF32: a run works with whatever a program has set, and restores it."""

import os
import pickle
import traceback
from itertools import product

import pytest
import torch
from torch import nn
from torch.backends import cuda, cudnn, mkldnn

import fedlocal
from fedlocal.objective.precision import use_full_precision, use_product_precision
from strategies import local_sgd
from tests.support.choices import sample

OPERATORS = cuda.matmul, cudnn.conv, cudnn.rnn, mkldnn.matmul, mkldnn.conv, mkldnn.rnn
SETTINGS = [
    "pass",
    "cuda.matmul.fp32_precision = 'tf32'",
    "cuda.matmul.fp32_precision = 'ieee'",
    "cudnn.fp32_precision = 'tf32'",
    "cudnn.conv.fp32_precision = 'ieee'",
    "torch.backends.fp32_precision = 'tf32'",
    "torch.backends.fp32_precision = 'ieee'",
    "cuda.matmul.allow_tf32 = True",
    "cudnn.allow_tf32 = False",
    "torch.set_float32_matmul_precision('high')",
    "torch.set_float32_matmul_precision('medium')",
]

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(not hasattr(os, "fork"), reason="needs os.fork"),
    pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning"),
]


def after(lines, function):
    """Return a function's result after these settings; in a child, as some cannot be undone."""
    reading, writing = os.pipe()
    if not (child := os.fork()):
        try:
            exec("\n".join(lines))
            result = function()
        except BaseException:
            result = traceback.format_exc()
        os.write(writing, pickle.dumps(result))
        os._exit(0)
    os.close(writing)
    with open(reading, "rb") as pipe:
        result = pickle.load(pipe)
    os.waitpid(child, 0)
    assert not isinstance(result, str), result
    return result


def legacy_flags():
    found = []
    for getter in (
        torch.get_float32_matmul_precision,
        lambda: cuda.matmul.allow_tf32,
        lambda: cudnn.allow_tf32,
    ):
        try:
            found.append(getter())
        except RuntimeError:
            found.append("raises")
    return found


def flags():
    """All getters, also after later changes of the settings that others inherit."""
    found = []
    for line in (
        "pass",
        "torch.backends.fp32_precision = 'ieee'",
        "torch.backends.fp32_precision = 'tf32'",
        "cudnn.fp32_precision = 'ieee'",
        "cuda.matmul.fp32_precision = mkldnn.matmul.fp32_precision = 'ieee'",
    ):
        exec(line)
        owners = torch.backends, cudnn, mkldnn, *OPERATORS
        found.append([*(owner.fp32_precision for owner in owners), *legacy_flags()])
    return found


def flags_after_contexts():
    with use_product_precision("tf32"):
        with use_full_precision():
            assert {owner.fp32_precision for owner in OPERATORS} == {"ieee"}
            assert legacy_flags()[:2] == ["highest", False]
        assert cuda.matmul.fp32_precision == "tf32" and legacy_flags()[:2] == ["high", True]
    with use_full_precision():
        assert {owner.fp32_precision for owner in OPERATORS} == {"ieee"}
    return flags()


@pytest.mark.parametrize("first", sample(SETTINGS, 11, keep=["cudnn.allow_tf32 = False"]))
def test_every_pair_of_settings_is_restored(first):
    for lines in product([first], SETTINGS):
        assert after(lines, flags_after_contexts) == after(lines, flags), lines


def flags_after_runs(runtime):
    own, seen = cuda.matmul.fp32_precision, set()

    def note(row):
        seen.add(cuda.matmul.fp32_precision)

    clients = [(torch.randn(4, 2), torch.tensor([0, 1, 0, 1]))] * 2
    for precision in ("full", "tf32", "bf16"):
        given = {"precision": precision, "runtime": runtime, "device": "cpu", "on_round": note}
        fedlocal.simulate(nn.Linear(2, 2), clients, local_sgd(0.1, 1), 1, **given)
    assert seen == {own}
    return flags()


@pytest.mark.each_value
@pytest.mark.parametrize("runtime", ["loop", "vmapped"])
@pytest.mark.parametrize("line", SETTINGS)
def test_a_run_keeps_the_setting_of_its_program(line, runtime):
    assert after([line], lambda: flags_after_runs(runtime)) == after([line], flags)
