"""Models of Transformers keep torch's layers in a run, and download no kernels."""

import pytest
import torch
from torch import nn

import fedlocal
from fedlocal import CrossEntropy
from fedlocal.models import causal
from fedlocal.objective.criteria import place_loss
from strategies import local_sgd

pytestmark = pytest.mark.extended

transformers = pytest.importorskip("transformers")


@pytest.fixture
def folder(tmp_path):
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=20, num_hidden_layers=1, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(tmp_path)
    return str(tmp_path)


@pytest.fixture
def downloads(monkeypatch):
    """The models for which kernels are asked; a stand-in replaces the forward of their norm."""
    module, asked = transformers.modeling_utils, []
    if not hasattr(module.PreTrainedModel, "reset_kernels"):
        pytest.skip("this version of Transformers uses no kernels by default")
    kernelize = module.kernelize

    def replacing(model, kernel_config=None, **given):
        if kernel_config is not None and not kernel_config.kernel_mapping:
            # An empty mapping restores torch's layers.
            return kernelize(model, kernel_config=kernel_config, **given)
        asked.append(model)
        model.model.norm.forward, model._use_kernels = downloaded, True

    monkeypatch.setattr(module, "kernelize", replacing)
    return asked


def downloaded(x):
    raise AssertionError("a downloaded kernel was called")


def test_a_model_that_fedlocal_loads(folder, downloads):
    model = causal.causal_lm((4,), 20, 20, folder).model
    model.train().eval()
    assert not downloads and not model.use_kernels


def test_the_model_of_a_user_is_trained_without_them_and_keeps_them(folder, downloads, gpu):
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, use_kernels=True)
    downloads.clear()
    x = torch.arange(20).view(4, 5) % 16
    given = {"loss": CrossEntropy(class_dim=-1), "device": "gpu", "runtime": "loop"}
    clients = [(x[:, :-1], x[:, 1:])] * 2
    fedlocal.simulate(causal.CausalLM(model), clients, local_sgd(0.1, 1), 1, **given)
    assert not downloads
    assert model.use_kernels and model.model.norm.forward is downloaded


def test_a_teacher_in_a_loss(folder, downloads):
    teacher = transformers.AutoModelForCausalLM.from_pretrained(folder, use_kernels=True)
    placed = place_loss(nn.Sequential(teacher.requires_grad_(False)), torch.zeros(1))
    assert teacher.use_kernels and not placed[0].use_kernels


def test_an_attribute_of_another_module_stays():
    module = nn.MSELoss()
    module.use_kernels = True
    assert place_loss(module, torch.zeros(1)).use_kernels
