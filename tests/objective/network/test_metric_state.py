"""A torchmetrics object that only logs gives no warning, and hides none."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torchmetrics import MeanMetric, MetricCollection
from torchmetrics.classification import MulticlassAccuracy, MulticlassAUROC

import fedlocal
from fedlocal import Method
from strategies import fedavg

pytestmark = pytest.mark.extended

DATA = torch.linspace(-1, 1, 48).reshape(12, 4).double(), torch.arange(12) % 3


class Logged(nn.Linear):
    def __init__(self, metric=None, adjust=lambda model, loss: loss):
        super().__init__(4, 3, bias=False, dtype=torch.float64)
        nn.init.eye_(self.weight)
        self.metric = metric
        self.mean = MeanMetric()
        self.counter = nn.Identity()
        self.counter.steps = 0
        self.adjust = adjust

    def training_step(self, batch):
        output = self(batch[0])
        if self.metric is not None:
            self.metric(output, batch[1])
        return self.adjust(self, F.cross_entropy(output, batch[1]))


def train(model, kind):
    return fedlocal.simulate(
        model, [DATA] * 2, kind(0.1, 3), 2, 4, forward=Logged.training_step, device="cpu"
    )


def count_step(model, loss):
    model.counter.steps += 1
    return loss


def divide_by_mean(model, loss):
    model.mean.update(loss.detach())
    return loss / model.mean.compute()


@pytest.mark.each_value
@pytest.mark.parametrize("kind", [fedavg, Method])
@pytest.mark.parametrize("wrap", [lambda metric: metric, MetricCollection])
def test_a_logged_metric_is_quiet_and_changes_no_weight(kind, wrap, caplog):
    result = train(Logged(wrap(MulticlassAccuracy(3))), kind)
    assert caplog.messages == []
    assert result.params.allclose(train(Logged(), kind).params, 0, 1e-12)


@pytest.mark.parametrize("kind", [fedavg, Method])
def test_other_state_is_still_named(kind):
    with pytest.raises(ValueError, match=r"counter\.steps"):
        train(Logged(MulticlassAccuracy(3), count_step), kind)


def test_a_running_mean_that_the_loss_reads_is_named():
    with pytest.raises(ValueError, match="keeps state"):
        train(Logged(adjust=divide_by_mean), fedavg)
    with pytest.raises(ValueError, match=r"model\.mean.* the working copy resets it"):
        train(Logged(adjust=divide_by_mean), Method)


@pytest.mark.parametrize("client_test", [None, [DATA]])
def test_an_empty_client_column_is_named_only_if_clients_are_evaluated(client_test, caplog):
    options = {"metrics": {"auroc": MulticlassAUROC(3)}, "client_test": client_test}
    fedlocal.simulate(Logged(), [DATA], Method(0.1, 1), 1, 4, test=DATA, device="cpu", **options)
    assert ("client_auroc_pooled stays empty" in caplog.text) == bool(client_test)
