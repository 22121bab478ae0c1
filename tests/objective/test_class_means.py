"""The wrapper that pulls features to their class prototypes keeps the needs of its loss."""

import pytest

from fedlocal.objective.class_means import NearClassMeans
from fedlocal.slots.mixing import ClassMeans


def plain(output, target):
    return output.sum()


def with_context(output, target, context):
    return output.sum()


@pytest.mark.parametrize(("loss", "expected"), [(plain, False), (with_context, True)])
def test_a_loss_with_a_context_keeps_the_previous_model(loss, expected):
    assert NearClassMeans(loss, ClassMeans(1.0)).reads_previous is expected
