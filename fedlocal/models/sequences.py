"""Models of token sequences: recurrent networks, a small transformer, and GPT.

The recurrent layers and the attention of `char_transformer` are plain tensor operations.
`torch.nn.GRU` and `torch.nn.LSTM` are fused kernels on a GPU, which `torch.vmap` cannot run with
separate weights per client, and fused attention does not support `torch.vmap` on every device. The
causal mask is created in the forward pass, so there are no buffers.

`gpt` has the layers and initial weights of GPT-2, but GELU is exact. No model here has dropout.

    Vaswani et al. Attention Is All You Need. 2017. https://arxiv.org/abs/1706.03762
    GPT-2, with layer normalization before each part: Radford et al. Language Models are
    Unsupervised Multitask Learners. 2019.
    Chen et al. Training Deep Nets with Sublinear Memory Cost. 2016.
    https://arxiv.org/abs/1604.06174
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
_PRESETS = {"tiny": (4, 4, 128), "mini": (6, 6, 384), "gpt2": (12, 12, 768)}


def char_gru(
    input_shape: Sequence[int],
    num_outputs: int,
    num_tokens: int,
    embedding: int = 16,
    hidden: int = 128,
    layers: int = 1,
) -> nn.Module:
    """Return an embedding, a GRU and a linear map of the last state, for next-token prediction.

    This is a smaller `char_lstm`, with GRU instead of LSTM cells.

    Args:
        input_shape: (length,).
        num_outputs: Number of classes.
        num_tokens: Size of the vocabulary.
        embedding: Embedding width.
        hidden: Width of the state.
        layers: Number of stacked GRUs.

    Raises:
        ValueError: Not a sequence of tokens, or a width below 1.
    """
    parse_sequence_length(input_shape, "char_gru")
    check_sizes_positive("char_gru", {"embedding": embedding, "hidden": hidden, "layers": layers})
    check_model_fits_in_memory(4 * layers * 3 * hidden**2)
    return _build_stacked_rnn(GRU, num_outputs, num_tokens, embedding, hidden, layers)


def char_lstm(
    input_shape: Sequence[int],
    num_outputs: int,
    num_tokens: int,
    embedding: int = 8,
    hidden: int = 256,
    layers: int = 2,
) -> nn.Module:
    """Return LEAF's Shakespeare model, which predicts the token that follows a window.

    An embedding, stacked LSTMs and a linear map of the last state; 819,920 parameters for 80
    characters. Caldas et al. 2018. https://arxiv.org/abs/1812.01097. LEAF's code uses TensorFlow;
    this model has the initialization and the two bias vectors of `torch.nn.LSTM`.

    Args:
        input_shape: (length,).
        num_outputs: Number of classes.
        num_tokens: Size of the vocabulary.
        embedding: Embedding width.
        hidden: Width of the state.
        layers: Number of stacked LSTMs.

    Raises:
        ValueError: Not a sequence of tokens, or a width below 1.
    """
    parse_sequence_length(input_shape, "char_lstm")
    check_sizes_positive("char_lstm", {"embedding": embedding, "hidden": hidden, "layers": layers})
    check_model_fits_in_memory(4 * layers * 4 * hidden**2)
    return _build_stacked_rnn(LSTM, num_outputs, num_tokens, embedding, hidden, layers)


def _build_stacked_rnn(
    layer_class: Callable[[int, int], nn.Module],
    num_outputs: int,
    num_tokens: int,
    embedding_dim: int,
    hidden_size: int,
    num_layers: int,
) -> nn.Module:
    """Build an embedding, stacked recurrent layers and a linear head on the last state."""
    widths = [embedding_dim] + [hidden_size] * (num_layers - 1)
    return nn.Sequential(
        nn.Embedding(num_tokens, embedding_dim),
        *(layer_class(width, hidden_size) for width in widths),
        Last(),
        nn.Linear(hidden_size, num_outputs),
    )


class _Gated(nn.Module):
    """Base class of the GRU and LSTM layers, which holds their weights.

    Two linear layers map the input and the hidden state to the pre-activations of all gates. They
    are initialized as in torch's recurrent layers.
    """

    def __init__(self, num_inputs: int, hidden: int, gates: int) -> None:
        super().__init__()
        self.hidden = hidden
        self.of_input = nn.Linear(num_inputs, gates * hidden)
        self.of_state = nn.Linear(hidden, gates * hidden)
        for parameter in self.parameters():
            nn.init.uniform_(parameter, -(hidden**-0.5), hidden**-0.5)


class GRU(_Gated):
    """One layer of gated recurrent units; equals `torch.nn.GRU(..., batch_first=True)`.

    Cho et al. 2014. https://arxiv.org/abs/1406.1078, with the reset gate applied after the matrix
    product, as in cuDNN. The input and hidden weights have the row order of torch's weight_ih_l0
    and weight_hh_l0: reset gate, update gate, candidate.
    """

    def __init__(self, num_inputs: int, hidden: int) -> None:
        super().__init__(num_inputs, hidden, gates=3)

    def forward(self, x: Tensor) -> Tensor:
        """Map [batch, length, num_inputs] to all states, [batch, length, hidden]."""
        state = x.new_zeros(x.shape[0], self.hidden)
        states = []
        for mapped in self.of_input(x).unbind(1):
            state = self.step(mapped, state)
            states.append(state)
        return torch.stack(states, dim=1)

    def step(self, given: Tensor, state: Tensor) -> Tensor:
        """Compute the next state [batch, hidden] from the mapped input [batch, 3 hidden]."""
        reset_in, update_in, new_in = given.chunk(3, dim=-1)
        reset_state, update_state, new_state = self.of_state(state).chunk(3, dim=-1)
        update = torch.sigmoid(update_in + update_state)
        new = torch.tanh(new_in + torch.sigmoid(reset_in + reset_state) * new_state)
        return new + update * (state - new)


class LSTM(_Gated):
    """One layer of long short-term memory; equals `torch.nn.LSTM(..., batch_first=True)`.

    The input and hidden weights have the row order of torch's weight_ih_l0 and weight_hh_l0: input
    gate, forget gate, candidate, output gate.
    """

    def __init__(self, num_inputs: int, hidden: int) -> None:
        super().__init__(num_inputs, hidden, gates=4)

    def forward(self, x: Tensor) -> Tensor:
        """Map [batch, length, num_inputs] to all hidden states, [batch, length, hidden]."""
        state = cell = x.new_zeros(x.shape[0], self.hidden)
        states = []
        for mapped in self.of_input(x).unbind(1):
            write, forget, candidate, read = (mapped + self.of_state(state)).chunk(4, dim=-1)
            cell = forget.sigmoid() * cell + write.sigmoid() * candidate.tanh()
            state = read.sigmoid() * cell.tanh()
            states.append(state)
        return torch.stack(states, dim=1)


class Last(nn.Module):
    """Layer that selects the last time step of a sequence."""

    def forward(self, x: Tensor) -> Tensor:
        """Map [batch, length, width] -> [batch, width]."""
        return x[:, -1]


def char_transformer(
    input_shape: Sequence[int],
    num_outputs: int,
    num_tokens: int,
    width: int = 64,
    heads: int = 4,
    layers: int = 2,
) -> nn.Module:
    """Return a small causal transformer that classifies a token sequence by its last position.

    Args:
        input_shape: (length,); each position has a learned vector.
        num_outputs: Number of classes.
        num_tokens: Size of the vocabulary.
        width: Embedding width; the hidden layer of a block is four times as wide.
        heads: Attention heads of a block; must divide the width.
        layers: Number of blocks.

    Raises:
        ValueError: Not a sequence of tokens, a size below 1, or heads that do not divide the width.
    """
    length = parse_sequence_length(input_shape, "char_transformer")
    check_sizes_positive("char_transformer", {"width": width, "heads": heads, "layers": layers})
    if width % heads:
        raise ValueError(
            f"model char_transformer: heads must divide the width, got width={width} and"
            f" heads={heads}"
        )
    check_model_fits_in_memory(4 * layers * 4 * width**2)
    return nn.Sequential(
        Positions(length, num_tokens, width),
        *(Block(width, heads) for _ in range(layers)),
        Last(),
        nn.LayerNorm(width),
        nn.Linear(width, num_outputs),
    )


class Positions(nn.Module):
    """Embedding layer that maps token ids to the sum of learned token and position embeddings."""

    def __init__(self, length: int, num_tokens: int, width: int) -> None:
        super().__init__()
        self.tokens = nn.Embedding(num_tokens, width)
        self.places = nn.Parameter(torch.empty(length, width))
        # GPT-2 uses 0.02 in all its maps. With torch's larger default in the other maps, so small
        # an embedding would be negligible, and SGD would learn slowly.
        for parameter in self.parameters():
            nn.init.normal_(parameter, std=0.2)

    def forward(self, x: Tensor) -> Tensor:
        """Map indices [batch, length] -> [batch, length, width]."""
        return self.tokens(x) + self.places


class Block(nn.Module):
    """Pre-norm transformer block: causal self-attention, then an MLP, each with a residual."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.norm1 = nn.LayerNorm(width)
        self.attention = CausalAttention(width, heads)
        self.norm2 = nn.LayerNorm(width)
        self.hidden = nn.Sequential(
            nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: Tensor) -> Tensor:
        """Map [batch, length, width] to the same shape."""
        x = x + self.attention(self.norm1(x))
        return x + self.hidden(self.norm2(x))


class CausalAttention(nn.Module):
    """Causal self-attention; equals `torch.nn.MultiheadAttention` with a causal mask.

    The linear layer `project` computes queries, keys and values, stacked in this order as in
    torch's `in_proj_weight`.
    """

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.project = nn.Linear(width, 3 * width)
        self.out = nn.Linear(width, width)

    def forward(self, x: Tensor) -> Tensor:
        """Map [batch, length, width] to the same shape."""
        batch, length, width = x.shape
        qkv = self.project(x).view(batch, length, 3, self.heads, width // self.heads)
        query, key, value = qkv.permute(2, 0, 3, 1, 4).unbind(0)
        attended = causal_attention(query, key, value)
        return self.out(attended.transpose(1, 2).reshape(batch, length, width))


def causal_attention(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
    """Compute scaled dot-product attention in which no position attends to later positions.

    The arguments and the result are [batch, heads, length, d].
    """
    length, width = query.shape[-2:]
    scores = query @ key.transpose(-2, -1) / width**0.5
    is_future = torch.ones(length, length, dtype=torch.bool, device=query.device).triu(1)
    return scores.masked_fill(is_future, float("-inf")).softmax(-1) @ value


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
    if preset not in _PRESETS:
        raise ValueError(f"model gpt: preset must be one of {', '.join(_PRESETS)}, got {preset!r}")
    pairs = zip((layers, heads, width, context), (*_PRESETS[preset], length), strict=True)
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
