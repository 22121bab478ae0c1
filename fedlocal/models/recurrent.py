"""Recurrent networks over token indices, built from plain tensor operations.

`torch.nn.GRU` and `torch.nn.LSTM` are fused kernels on a GPU, which `torch.vmap` cannot run with
separate weights per client.
"""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from fedlocal.models.shapes import check_sizes_positive, parse_sequence_length
from fedlocal.utils.model_size import check_model_fits_in_memory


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
