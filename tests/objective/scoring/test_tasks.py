"""Tests of the detection of one-hot targets."""

from types import SimpleNamespace

import torch

from fedlocal.objective.scoring.tasks import has_targets_summing_to_one


def test_targets_are_one_hot_only_if_those_of_every_set_are():
    one_hot, several = torch.eye(3), torch.ones(3, 3).triu()
    assert has_targets_summing_to_one(SimpleNamespace(target_samples=[one_hot, one_hot]), 1)
    assert not has_targets_summing_to_one(SimpleNamespace(target_samples=[one_hot, several]), 1)
