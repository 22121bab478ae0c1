"""Check whether padded token sequences may be trimmed, and to which lengths.

The loss must be known to leave out ignored targets. The model must give equal outputs in a trial,
and its backward pass must not read the padding. The trial reads no example, so a server and its
nodes come to the same result. `is_sensitive_to_padding` then tries the padding tokens of the data.
"""

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor, nn

from fedlocal.data.windows.lazy_windows import LazyWindows
from fedlocal.objective.checks.dry_run import (
    TRIAL_SEED,
    raise_if_out_of_memory,
    run_check_or_skip_on_oom,
    suppress_errors_except_oom,
)
from fedlocal.objective.network.model import copy_model_sharing_frozen
from fedlocal.objective.precision import use_full_precision
from fedlocal.objective.randomness.seeding import KeyedRandomMode, use_seeded_global_generators
from fedlocal.objective.steps.batch_reader import Trimming
from fedlocal.objective.steps.target_weights import find_padding_target
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# The first prime after each power of two; `TrimmedStream` explains why they are primes.
BUCKET_LENGTHS = (17, 37, 67, 131, 257, 521, 1031, 2053, 4099, 8209, 16411)
# Standard deviation of the noise on the trained parameters: a layer that is initialized to zero
# would hide its dependence on the padding.
_PERTURBATION = 0.02
# Largest magnitude with which a score enters the tolerance: an excluded class may have -1e9.
_LARGEST_SCORE = 100.0
# Number of token windows that are searched for padding tokens.
_SEARCHED_WINDOWS = 1024
_SUBJECT = "that padding may be trimmed; it is not trimmed"
_NOT_TRIMMED = "padding is not trimmed: the model's outputs or gradients depend on it"


def find_safe_padding_trimming(
    model: nn.Module, loss: Any, x: Tensor, y: Tensor
) -> Trimming | None:
    """Test to which shorter lengths padded token sequences can be cut without changing results.

    The model is not changed, and no values of the inputs `x` and the targets `y` are read.

    Returns:
        The safe lengths, or None if the data are not token sequences, the loss is not known to
        ignore padding, or no length could be shown to be safe.
    """
    are_tokens = x.dim() == 2 and x.shape == y.shape and x.dtype in (torch.int32, torch.int64)
    ignored = find_padding_target(loss, y) if are_tokens else None
    if ignored is None or x.shape[1] <= BUCKET_LENGTHS[0]:
        return None

    def find_lengths(size: int) -> tuple[int, ...]:
        # If the model also fails on the run's own examples, the later dry runs report that.
        with suppress_errors_except_oom():
            perturbed = _copy_with_noise(model)
            tokens = _draw_random_token_sequences(model, x)
            return _find_safe_trim_lengths(perturbed, loss, tokens, size)
        return ()

    if (lengths := run_check_or_skip_on_oom(_SUBJECT, find_lengths, 2)) is None:
        return None
    if not lengths:
        log.info(_NOT_TRIMMED)
    return Trimming(lengths, x.shape[1], ignored) if lengths else None


@use_full_precision()
@torch.no_grad()
def is_sensitive_to_padding(
    model: nn.Module, trimming: Trimming, datasets: Iterable[tuple[Tensor, Tensor]]
) -> bool:
    """Return whether a model's outputs depend on the datasets' most frequent padding tokens.

    If padding at the end of a sequence changes the outputs at earlier positions, it must not be
    trimmed. `datasets` has the inputs and targets [n, context] of each set that the run trains on
    or evaluates. The model is not changed.
    """
    last_tokens = torch.cat([_find_padding_tokens(x, y, trimming.ignored) for x, y in datasets])
    if not len(last_tokens):
        return False
    padding, counts = last_tokens.unique(return_counts=True)
    length = trimming.lengths[0]
    ending = padding[counts.argsort(descending=True, stable=True)][: length // 2]
    tokens = _draw_random_token_sequences(model, last_tokens.new_empty(2, length))

    def is_sensitive(_: int) -> bool:
        perturbed = _copy_with_noise(model)
        # The run reports a model that fails on its own padding.
        with suppress_errors_except_oom():
            if all(_is_causal(perturbed.train(mode), tokens, ending) for mode in (False, True)):
                return False
        log.info(_NOT_TRIMMED)
        return True

    return run_check_or_skip_on_oom(_SUBJECT, is_sensitive, fallback=True)


def _find_padding_tokens(x: Tensor, y: Tensor, ignore_index: int) -> Tensor:
    """Return the token with which each padded sequence of `x` [n, length] ends.

    A sequence counts as padded if its last target in `y` is `ignore_index`. Of lazily read data,
    only the first 1024 sequences are searched.
    """
    if isinstance(x, LazyWindows):
        rows = torch.arange(min(len(x), _SEARCHED_WINDOWS), device=x.device)
        x = x[rows]
        y = y[rows]
    return x[:, -1][y[:, -1] == ignore_index].long()


@torch.no_grad()
def _copy_with_noise(model: nn.Module) -> nn.Module:
    """Return a copy of a model with noise on its trained parameters."""
    model = copy_model_sharing_frozen(model)
    generator = torch.Generator().manual_seed(TRIAL_SEED)
    for parameter in model.parameters():
        if parameter.requires_grad:
            shape = parameter.shape
            parameter += _PERTURBATION * torch.randn(shape, generator=generator).to(parameter)
    return model


def _draw_random_token_sequences(model: nn.Module, like: Tensor) -> Tensor:
    """Draw two random token sequences whose ids are valid for every embedding of the model.

    The result is [2, length], with the length, dtype and device of the sequences `like`.

    The sequences end with the likely padding tokens: 0, and the `padding_idx` of the largest
    embedding. A model may count these tokens, and random sequences would rarely contain them.
    """
    layers = sorted(_list_embeddings(model), key=lambda layer: layer.num_embeddings)
    count = max(2, layers[0].num_embeddings) if layers else 2
    tokens = torch.randint(
        count, (2, like.shape[1]), generator=torch.Generator().manual_seed(TRIAL_SEED)
    )
    tokens[0, -1] = 0
    tokens[1, -1] = (layers[-1].padding_idx or 0) if layers else 0
    return tokens.to(like.device, like.dtype)


def _list_embeddings(model: nn.Module) -> list[nn.Embedding]:
    """Return all `nn.Embedding` layers of a model."""
    return [layer for layer in model.modules() if isinstance(layer, nn.Embedding)]


@use_full_precision()
@torch.no_grad()
def _find_safe_trim_lengths(
    model: nn.Module, loss: Callable[..., Tensor], tokens: Tensor, batch_size: int
) -> tuple[int, ...]:
    """Return the candidate lengths to which sequences can be cut without changing the outputs.

    The result is empty if the model is not causal, or if padding may affect its gradient. The
    model's mode and gradients are changed. `tokens` holds two test sequences of the full length,
    [2, length], of which `batch_size` run at full length in train mode.
    """
    lengths = [length for length in BUCKET_LENGTHS if length < tokens.shape[1]]
    # Two examples in train mode: the dropout mask of the second depends on the first one's length.
    for training, inputs in ((False, tokens[:1]), (True, tokens[:batch_size])):
        model.train(training)
        if not lengths or not _is_causal(model, tokens[:, : lengths[0]]):
            return ()
        whole = _compute_seeded_output(model, inputs)
        lengths = [each for each in lengths if _matches_untrimmed(model, loss, inputs, each, whole)]
    if lengths and _is_gradient_sensitive_to_padding(model, tokens[:1, : lengths[0]]):
        return ()
    return tuple(lengths)


def _is_gradient_sensitive_to_padding(model: nn.Module, tokens: Tensor) -> bool:
    """Return whether padded positions may change the gradient, although the loss ignores them.

    Two causes are detected. An embedding may divide its gradient by the frequency of each token.
    And a mixture of experts may add an auxiliary loss of all positions in the backward pass; then
    backpropagating zeros from the output on `tokens` gives a nonzero gradient.
    """
    if any(
        layer.scale_grad_by_freq and layer.weight.requires_grad for layer in _list_embeddings(model)
    ):
        return True
    model.zero_grad()
    # Activation checkpointing draws random numbers in the backward pass.
    with (
        torch.enable_grad(),
        use_seeded_global_generators(torch.tensor(TRIAL_SEED, device=tokens.device)),
    ):
        output = _compute_seeded_output(model, tokens)
        output.backward(torch.zeros_like(output))
    return any(each.grad.to_dense().any() for each in model.parameters() if each.grad is not None)


def _compute_seeded_output(
    model: nn.Module, inputs: Tensor, untrimmed_length: int | None = None
) -> Tensor:
    """Run a model on token sequences with a fixed random seed, and return its output.

    If `inputs` were cut from longer sequences, `untrimmed_length` is their original length, so that
    dropout draws the same masks as it would for the uncut sequences.
    """
    key = torch.tensor(TRIAL_SEED, device=inputs.device)
    lengths = None if untrimmed_length is None else (inputs.shape[1], untrimmed_length)
    with use_seeded_global_generators(key), KeyedRandomMode(key, lengths):
        return model(inputs.clone())


def _is_causal(model: nn.Module, tokens: Tensor, trailing_tokens: Tensor | None = None) -> bool:
    """Return whether a model's outputs for the first half of a sequence ignore the second half.

    The two sequences in `tokens` [2, length] swap their second halves, whose last tokens are then
    overwritten by `trailing_tokens` if it is given. The outputs for the first halves must stay
    exactly equal, because even a tiny dependence may grow in training.
    """
    length = tokens.shape[1]
    other = torch.cat([tokens[:, : length // 2], tokens.flip(0)[:, length // 2 :]], 1)
    if trailing_tokens is not None:
        other[:, -len(trailing_tokens) :] = trailing_tokens
    changed = _compute_seeded_output(model, tokens) != _compute_seeded_output(model, other)
    # Classes are along the last axis or, as in torch, along the second.
    return not changed.narrow(1 if changed.shape[1] == length else 2, 0, length // 2).any()


def _matches_untrimmed(
    model: nn.Module,
    loss: Callable[..., Tensor],
    inputs: Tensor,
    length: int,
    untrimmed_output: Tensor,
) -> bool:
    """Return whether cutting `inputs` to `length` tokens keeps the outputs at these positions.

    `untrimmed_output` is the model's output on the full sequences. The result is False if the model
    or the loss fails on the shorter sequences.
    """
    try:
        output = _compute_seeded_output(model, inputs[:, :length], inputs.shape[1])
        loss(output, torch.zeros_like(inputs[:, :length], dtype=torch.int64))
    except Exception as error:
        raise_if_out_of_memory(error)
        # A model may need one length, or multiples of a block size.
        return False
    expected = untrimmed_output[tuple(map(slice, output.shape))]
    # The tolerance of a coarser dtype could hide the effect of the length, as on rotary embeddings.
    tolerance = torch.finfo(output.dtype).eps ** 0.5
    scale = float(expected.abs().clamp(max=_LARGEST_SCORE).mean())
    return torch.allclose(output, expected, rtol=tolerance, atol=tolerance * scale)
