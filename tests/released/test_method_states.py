"""A `fedlocal.Method` resumes from the states of every format, and finds its moved classes."""

import json
from shutil import copytree

import pytest
import torch
from torch import nn

from fedlocal.methods.packing import (
    Packed,
    create_container,
    describe_container_type,
    pack,
    read_state_graph,
    rebuild_packed_value,
)
from fedlocal.methods.state.store import read_internal_state
from fedlocal.migrations.states import fit_method_state
from fedlocal.slots.compress.feedback import FeedbackState
from fedlocal.utils.tuple_names import find_tuple_class
from tests.released.stored_method_states import METHODS, run
from tests.support.methods.problem import assert_close
from tests.support.released import find_stored


@pytest.mark.extended
@pytest.mark.parametrize("name", METHODS)
def test_a_stored_run_continues_like_a_new_one(name, tmp_path):
    folder = copytree(find_stored("78d0e80/method_states") / name, tmp_path / name)
    run(name, 3, folder)
    assert_close(run(name, 5, folder).model.state_dict(), run(name, 5).model.state_dict())


@pytest.mark.parametrize("module", ["wrappers", "feedback"])
def test_a_stored_state_finds_a_class_that_it_names_by_its_module(module):
    form = ["namedtuple", f"fedlocal.slots.compress.{module}:FeedbackState", FeedbackState._fields]
    stored = Packed(json.dumps({"protocol": [0, ["tuple", [1, 2], form]]}), ())
    assert type(read_internal_state(stored, torch.device("cpu"))) is FeedbackState


def test_a_new_state_names_no_module_of_fedlocal():
    form = describe_container_type(FeedbackState(1, 2))
    assert form[1] == "fedlocal:FeedbackState"
    assert type(create_container(form, [1, 2])) is FeedbackState


def test_the_stand_in_for_an_unknown_class_replaces_no_class_of_fedlocal():
    stand_in = create_container(["namedtuple", "fedlocal.gone:FeedbackState", ["other"]], [1])
    assert stand_in.other == 1 and find_tuple_class("fedlocal:Unknown") is None
    assert find_tuple_class("fedlocal:FeedbackState") is FeedbackState


def test_a_stored_state_loses_its_quantized_parameters():
    layer = nn.Linear(1, 1)
    values = {"tensors": {"weight": 1, "bias": 2}, "trained": {"weight": False, "bias": True}}
    graph = {"objects": [json.loads(pack(values, "", {}).structure)]}
    stored = read_state_graph(Packed(json.dumps(graph), ()))
    fitted = fit_method_state(stored, [layer], {}, lambda one: one is layer.weight, None)
    present = rebuild_packed_value(fitted["objects"][0], {})
    assert (present["tensors"], present["trained"]) == ({"bias": 2}, {"bias": True})
