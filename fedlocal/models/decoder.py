"""GPT: a causal transformer that predicts the next token at every position.

    Radford et al. Language Models are Unsupervised Multitask Learners. 2019.
    Chen et al. Training Deep Nets with Sublinear Memory Cost. 2016.
    https://arxiv.org/abs/1604.06174

Layers and initial weights are those of GPT-2, but GELU is exact and there is no dropout.
"""

from collections.abc import Callable, Sequence
from functools import partial
from math import sqrt
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedlocal.models.shapes import check_sizes_positive, parse_sequence_length
from fedlocal.utils.machine.device import check_model_fits_in_memory

# Layers, heads and width. With GPT-2's 50,257 tokens and 1,024 positions the last has 124 M.
PRESETS = {"tiny": (4, 4, 128), "mini": (6, 6, 384), "gpt2": (12, 12, 768)}


def gpt(
    input_shape: Sequence[int],
    num_outputs: int,
    num_tokens: int,
    preset: str = "tiny",
    layers: int | None = None,
    heads: int | None = None,
    width: int | None = None,
    context: int | None = None,
    tied: bool = True,
    checkpointing: bool = False,
) -> nn.Module:
    """Return a GPT that maps token indices [batch, length] to logits [batch, length, num_outputs].

    Args:
        input_shape: (length,).
        num_outputs: Number of classes; for next-token prediction, the size of the vocabulary.
        num_tokens: Size of the vocabulary.
        preset: Defaults for the sizes that are not given: "tiny" has 4 layers, 4 heads and width
            128, "mini" 6, 6 and 384, and "gpt2" 12, 12 and 768.
        layers: Number of blocks.
        heads: Attention heads of a block; must divide the width.
        width: Embedding width; the hidden layer of a block is four times as wide.
        context: Number of positions with a learned vector; None uses the input length.
        tied: Whether to tie the output layer's weights to the token embedding, if the classes are
            the tokens.
        checkpointing: Whether to use gradient checkpointing: the backward pass recomputes each
            block, which saves the memory of its activations. The model then has first derivatives
            only.

    Raises:
        ValueError: Not a sequence of tokens, or one longer than the context; an unknown preset, a
            size below 1, or heads that do not divide the width.

    >>> gpt((8,), 65, 65, layers=1)(torch.zeros(2, 8, dtype=torch.int64)).shape
    torch.Size([2, 8, 65])
    """
    length = parse_sequence_length(input_shape, "gpt")
    if preset not in PRESETS:
        raise ValueError(f"model gpt: preset must be one of {', '.join(PRESETS)}, got {preset!r}")
    pairs = zip((layers, heads, width, context), (*PRESETS[preset], length), strict=True)
    layers, heads, width, context = (default if size is None else size for size, default in pairs)
    check_sizes_positive(
        "gpt", {"layers": layers, "heads": heads, "width": width, "context": context}
    )
    if width % heads:
        raise ValueError(
            f"model gpt: heads must divide the width, got width={width} and heads={heads}"
        )
    _check_context_length(length, context)
    check_model_fits_in_memory(4 * layers * 12 * width**2)
    blocks = [DecoderBlock(width, heads, layers, checkpointing) for _ in range(layers)]
    tied = tied and num_outputs == num_tokens
    return GPT(num_tokens, context, width, blocks, None if tied else num_outputs)


def _check_context_length(sequence_length: int, context_length: int) -> None:
    """Raise ValueError if a sequence is longer than the model's context."""
    if sequence_length > context_length:
        raise ValueError(
            f"model gpt: windows of {sequence_length} tokens are longer than"
            f" model.context={context_length}; give model.context={sequence_length} or"
            f" dataset.context={context_length}"
        )


class GPT(nn.Module):
    """GPT-2-style decoder: token and position embeddings, transformer blocks and an output layer.

    The output layer is tied to the token embedding if `outputs` is None.
    """

    def __init__(
        self,
        num_tokens: int,
        context: int,
        width: int,
        blocks: Sequence[nn.Module],
        outputs: int | None,
    ) -> None:
        super().__init__()
        self.tokens = nn.Embedding(num_tokens, width)
        self.places = nn.Embedding(context, width)
        self.blocks = nn.Sequential(*blocks)
        self.norm = nn.LayerNorm(width)
        self.head = None if outputs is None else nn.Linear(width, outputs, bias=False)
        for layer in filter(None, (self.tokens, self.places, self.head)):
            nn.init.normal_(layer.weight, std=0.02)

    def forward(self, x: Tensor) -> Tensor:
        """Map indices [batch, length] -> logits [batch, length, outputs]."""
        length = x.shape[1]
        _check_context_length(length, self.places.num_embeddings)
        hidden = self.norm(self.blocks(self.tokens(x) + self.places.weight[:length]))
        return F.linear(hidden, self.tokens.weight) if self.head is None else self.head(hidden)


class DecoderBlock(nn.Module):
    """Pre-norm transformer block of GPT-2: causal self-attention, then an MLP.

    The rows of `project` are queries, keys and values. `layers`, the depth of the whole model,
    scales the initial weights; `checkpointing` enables gradient checkpointing.
    """

    def __init__(self, width: int, heads: int, layers: int, checkpointing: bool) -> None:
        super().__init__()
        self.heads = heads
        self.checkpointing = checkpointing
        # Two maps of each block add to the residual stream, whose variance shall not grow.
        residual_std = 0.02 / sqrt(2 * layers)
        self.norm1 = nn.LayerNorm(width)
        self.project = _build_linear(width, 3 * width, 0.02)
        self.out = _build_linear(width, width, residual_std)
        self.norm2 = nn.LayerNorm(width)
        self.up = _build_linear(width, 4 * width, 0.02)
        self.down = _build_linear(4 * width, width, residual_std)

    def forward(self, x: Tensor) -> Tensor:
        """Map [batch, length, width] to the same shape."""
        layers = self.norm1, self.project, self.out, self.norm2, self.up, self.down
        weights = [tensor for layer in layers for tensor in (layer.weight, layer.bias)]
        if self.checkpointing and torch.is_grad_enabled():
            # The backward pass would not convert parameters that are stored in `frozen_dtype`.
            weights = [tensor.to(tensor.dtype) for tensor in weights]
            return CheckpointFunction.apply(
                partial(_apply_transformer_block, self.heads), x, *weights
            )
        return _apply_transformer_block(self.heads, x, *weights)


def _build_linear(in_features: int, out_features: int, std: float) -> nn.Linear:
    """Build a linear layer with normally distributed weights and zero bias."""
    layer = nn.Linear(in_features, out_features)
    nn.init.normal_(layer.weight, std=std)
    nn.init.zeros_(layer.bias)
    return layer


def _apply_transformer_block(heads: int, x: Tensor, *weights: Tensor) -> Tensor:
    """Apply a GPT-2 transformer block to `x`, as a pure function of its weights.

    Args:
        heads: Number of attention heads.
        x: Activations, [batch, length, width].
        weights: The weight and then the bias of six layers: the first LayerNorm, the
            query-key-value projection, the attention output, the second LayerNorm, and the MLP's
            two layers.
    """
    norm1, project, out, norm2, up, down = zip(weights[::2], weights[1::2], strict=True)
    batch, length, width = x.shape
    qkv = F.linear(F.layer_norm(x, (width,), *norm1), *project)
    query, key, value = (
        part.view(batch, length, heads, width // heads).transpose(1, 2)
        for part in qkv.split(width, -1)
    )
    attended = F.scaled_dot_product_attention(query, key, value, is_causal=True)
    x = x + F.linear(attended.transpose(1, 2).reshape(batch, length, width), *out)
    return x + F.linear(F.gelu(F.linear(F.layer_norm(x, (width,), *norm2), *up)), *down)


class CheckpointFunction(torch.autograd.Function):
    """Gradient checkpointing: a function that saves only its inputs for the backward pass.

    `torch.utils.checkpoint` does not run within `torch.func`, and would recompute with the module's
    own parameters, whereas a run substitutes a client's parameters for the forward pass only.
    """

    generate_vmap_rule = True

    @staticmethod
    def forward(function: Callable[..., Tensor], *tensors: Tensor) -> Tensor:
        """Return `function(*tensors)`."""
        return function(*tensors)

    @staticmethod
    def setup_context(ctx: Any, inputs: tuple[Any, ...], output: Tensor) -> None:
        """Save the function, its inputs and the autocast state for the backward pass."""
        ctx.function, *tensors = inputs
        ctx.save_for_backward(*tensors)
        device = output.device.type
        ctx.autocast = device, torch.get_autocast_dtype(device), torch.is_autocast_enabled(device)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        """Return the gradient with respect to each argument."""
        # torch.func would record this pass for a second derivative, with all activations.
        with torch.no_grad():
            with torch.autocast(*ctx.autocast):
                pull_back = torch.func.vjp(ctx.function, *ctx.saved_tensors)[1]
            return None, *pull_back(*gradients)
