"""Trials that tests keep are those of known models, and only once they have succeeded."""

import pytest
from torch import nn

from tests.support.problems.ragged import small_model
from tests.support.shortcuts.tried_once import _model, _once


@pytest.mark.parametrize(("make", "count"), [(small_model, 1), (lambda: nn.Linear(2, 2), 3)])
def test_known_models_are_tried_once(make, count):
    tried = []

    def trial(model: nn.Module) -> int:
        tried.append(model)
        if len(tried) == 1:
            raise ValueError("refused")
        return 7

    kept = _once(trial, lambda model: (_model(model),))
    with pytest.raises(ValueError, match="refused"):
        kept(make())
    assert [kept(make()) for _ in range(3)] == [7] * 3
    assert len(tried) == 1 + count


def test_models_of_other_shapes_are_others():
    wide, frozen = small_model(), small_model()
    wide[2] = nn.Linear(6, 9)
    frozen[0].requires_grad_(False)
    assert len({_model(model) for model in (small_model(), small_model(), wide, frozen)}) == 3
