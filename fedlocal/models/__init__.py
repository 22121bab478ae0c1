"""Model factories, named as in conf/model, with the arguments (input_shape, num_outputs, ...).

A model of token indices (characters, words) has `num_tokens`, the size of the vocabulary, as third
argument; a run recognizes such models by that name.

The models defined here have no in-place operations, so `torch.func` can run many of them at once;
`torchvision`, `timm` and `causal_lm` return the networks of those libraries. Initial weights come
from torch's global generator: seed it.
"""

from fedlocal.models.causal import CausalLM, TextClassifier, causal_lm
from fedlocal.models.convolutional import (
    cnn,
    dropout_cnn,
    lenet5,
    resnet18_gn,
    resnet20_gn,
    text_cnn,
    vgg11_cifar,
)
from fedlocal.models.libraries import batch_norm_to_group_norm, timm, torchvision
from fedlocal.models.sequences import char_gru, char_lstm, char_transformer, gpt
from fedlocal.models.simple import linear, logistic, mlp

__all__ = [
    "CausalLM",
    "TextClassifier",
    "batch_norm_to_group_norm",
    "causal_lm",
    "char_gru",
    "char_lstm",
    "char_transformer",
    "cnn",
    "dropout_cnn",
    "gpt",
    "lenet5",
    "linear",
    "logistic",
    "mlp",
    "resnet18_gn",
    "resnet20_gn",
    "text_cnn",
    "timm",
    "torchvision",
    "vgg11_cifar",
]
