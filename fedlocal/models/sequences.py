"""Recurrent networks and a small transformer over token indices, from plain tensor operations.

`torch.nn.GRU` and `torch.nn.LSTM` are fused kernels on a GPU, which `torch.vmap` cannot run with
separate weights per client.

A small causal transformer over token indices, built from plain tensor operations.

    Vaswani et al. Attention Is All You Need. 2017. https://arxiv.org/abs/1706.03762
    Layer normalization before each part, as in GPT-2: Radford et al. 2019.

Fused attention kernels do not support `torch.vmap` on every device, so attention is written out.
The causal mask is created in the forward pass, so the model has no buffers. There is no dropout.
"""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from fedlocal.models.shapes import check_sizes_positive, parse_sequence_length
from fedlocal.utils.machine.device import check_model_fits_in_memory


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

    Args:
        query: Queries, [batch, heads, length, d].
        key: Keys, same shape.
        value: Values, same shape.

    Returns:
        Outputs, same shape.
    """
    length, width = query.shape[-2:]
    scores = query @ key.transpose(-2, -1) / width**0.5
    is_future = torch.ones(length, length, dtype=torch.bool, device=query.device).triu(1)
    return scores.masked_fill(is_future, float("-inf")).softmax(-1) @ value
