"""Padded sequences are computed up to their last target, with the results of the whole length."""

from collections import Counter
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from fedlocal import Checkpointing, CrossEntropy, Evaluate, Loop, Vmapped, simulate
from fedlocal.api import prepare
from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.models import CausalLM
from fedlocal.objective import placement
from fedlocal.objective.checks.trimming_check import BUCKET_LENGTHS, find_safe_padding_trimming
from fedlocal.objective.gradients import NO_PARTS, Batch
from fedlocal.objective.losses import cross_entropy
from fedlocal.rounds.evaluations import model_outputs
from fedlocal.rounds.evaluations.scoring import score_model
from fedlocal.runtime import execution_plan
from fedlocal.runtime.tracing import trace
from strategies import fedavg, mime, per_fedavg
from tests.support.choices import sample
from tests.support.runs import final

CONTEXT, TOKENS, WIDTH = 80, 11, 8
LOSS = CrossEntropy(ignore_index=-100, class_dim=-1)
# Lengths of each client's examples; they fall into the buckets 17, 37 and 67.
MIXED = ((5, 17, 9, 12, 18, 7), (16, 4, 60, 8, 11, 30))
# Shapes of the inputs of all calls of `Decoder`.
SEEN: list[tuple[int, int]] = []


class Decoder(nn.Module):
    """One layer of attention, with dropout on its weights, on [B, T, D] and on [B T, D]."""

    def __init__(self, causal=True, width=WIDTH):
        super().__init__()
        self.causal = causal
        self.tokens, self.places = nn.Embedding(TOKENS, width), nn.Embedding(CONTEXT, width)
        self.head = nn.Linear(width, TOKENS)

    def forward(self, x):
        SEEN.append(tuple(x.shape))
        drop = partial(F.dropout, p=0.2, training=self.training)
        hidden = drop(self.tokens(x) + self.places.weight[: x.shape[1]])
        heads = hidden.unflatten(-1, (2, -1)).transpose(1, 2)
        mixed = F.scaled_dot_product_attention(
            heads, heads, heads, dropout_p=0.2 * self.training, is_causal=self.causal
        )
        hidden = hidden + mixed.transpose(1, 2).flatten(2)
        return self.head(drop(hidden.flatten(0, 1))).unflatten(0, x.shape)


class Then(nn.Module):
    """`Decoder`, whose output is changed by a function of this module and the output."""

    def __init__(self, function):
        super().__init__()
        self.decoder, self.function = Decoder(), function
        self.gate = nn.Parameter(torch.zeros(()))

    def forward(self, x):
        return self.function(self, self.decoder(x))


def made(make=Decoder):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return make().double()


def padded(lengths):
    """Return sequences whose last three tokens are targets."""
    generator = torch.Generator().manual_seed(sum(lengths))
    x, y = torch.randint(TOKENS, (2, len(lengths), CONTEXT), generator=generator)
    left = torch.tensor(lengths)[:, None] - torch.arange(CONTEXT)
    return x.masked_fill(left < 1, 0), y.masked_fill((left < 1) | (left > 3), -100)


def run(model=None, lengths=MIXED, strategy=None, rounds=2, **options):
    usual = {"batch_size": 2, "loss": LOSS, "test": padded((3, 20, CONTEXT, 17)), "device": "cpu"}
    clients, strategy = [*map(padded, lengths)], strategy or fedavg(0.1, 3)
    return simulate(model or made(), clients, strategy, rounds, progress=False, **usual | options)


def prepared(lengths, runtime, strategy=None, rounds=2):
    return prepare(
        Problem(made(), [*map(padded, lengths)], LOSS, test=padded((3, 20, 17, 9))),
        Algorithm(strategy or fedavg(0.1, 3), rounds, 2),
        Environment(runtime, "cpu"),
        Observation(),
    )


def lengths_of(model, loss=LOSS):
    trimming = find_safe_padding_trimming(model, loss, *padded((5,)))
    return trimming and trimming.lengths


@pytest.fixture
def untrimmed(monkeypatch):
    """Return `run` without trimming."""

    def without(*given, **options):
        with monkeypatch.context() as patch:
            patch.setattr(placement, "find_safe_padding_trimming", lambda *_: None)
            return run(*given, **options)

    return without


@pytest.fixture(autouse=True)
def _nothing_seen():
    SEEN.clear()


def assert_close(ours, theirs):
    assert torch.allclose(ours.params, theirs.params, rtol=0, atol=1e-12)
    for row, other in zip(ours.history, theirs.history, strict=True):
        assert row | {"wall_seconds": 0} == pytest.approx(other | {"wall_seconds": 0}, rel=1e-12)


@pytest.mark.extended
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"runtime": Loop()}, marks=pytest.mark.slow),
        pytest.param({"runtime": Vmapped(program="direct")}, marks=pytest.mark.slow),
        pytest.param({"runtime": Vmapped(program="recorded")}, marks=pytest.mark.slow),
        {"runtime": Vmapped(1), "accumulate": 2, "batch_size": 3},
        {"runtime": Loop(), "strategy": mime(0.1, 2)},
        {"runtime": Vmapped(program="recorded"), "strategy": mime(0.1, 2)},
        {"strategy": per_fedavg(0.1, 2)},
        pytest.param(
            {"evaluate": Evaluate(clients=True, fine_tune_steps=1), "personal": ["head"]},
            marks=pytest.mark.slow,
        ),
        pytest.param({"on_round": lambda row: None}, marks=pytest.mark.slow),
        {
            "evaluate": Evaluate(clients=True, fine_tune_steps=1),
            "personal": ["head"],
            "on_round": lambda row: None,
        },
    ],
    ids=[
        *("loop", "direct", "recorded", "accumulate", "full gradients in a loop"),
        *("recorded full gradients", "two batches", "clients' own models", "callback"),
        "own models and a callback",
    ],
)
def test_results_equal_the_untrimmed_ones(options, untrimmed):
    options = {"test": padded((3, 20, 40, 17))} | options
    trimmed = run(**options)
    # Only the trial of the lengths sees whole sequences, once in each mode.
    assert [shape for shape in SEEN if shape[1] == CONTEXT] == [(1, CONTEXT), (2, CONTEXT)]
    assert_close(trimmed, untrimmed(**options))


@pytest.mark.slow  # a compiler works for half a minute
def test_trimmed_dropout_can_be_compiled():
    options = {"lengths": ((5, 9, 12, 7), (16, 4, 8, 11))}
    compiled = run(runtime=Vmapped(program="compiled"), **options)
    assert "local steps compiled" in compiled.executor
    assert_close(compiled, run(runtime=Loop(), **options))


@pytest.mark.extended
def test_examples_that_fill_the_context_stay_whole(untrimmed):
    lengths = ((5, CONTEXT, 9, 12), (68, 4, 17, 8))
    trimmed = run(lengths=lengths)
    assert_close(trimmed, untrimmed(lengths=lengths))
    assert trimmed.history[-1]["tokens"] == 2 * 2 * 3 * 2 * CONTEXT


@pytest.mark.extended
def test_without_padding_no_bit_changes(untrimmed):
    options = {"lengths": [[CONTEXT] * 3] * 2, "test": padded([CONTEXT] * 2)}
    ours, theirs = run(**options), untrimmed(**options)
    assert torch.equal(ours.params, theirs.params)
    assert ours.history[-1]["test_loss"] == theirs.history[-1]["test_loss"]


@pytest.mark.extended
def test_torchs_loss_takes_classes_along_the_second_axis(untrimmed):
    model = made(lambda: Then(lambda _, output: output.transpose(1, 2)))
    assert lengths_of(model, nn.CrossEntropyLoss()) == (17, 37, 67)
    assert_close(*(each(model, loss=F.cross_entropy) for each in (run, untrimmed)))


@pytest.mark.extended
@pytest.mark.parametrize(
    "runtime",
    [pytest.param(Loop(), marks=pytest.mark.slow), Vmapped(1, program="direct")],
    ids=["loop", "vmapped"],
)
def test_each_step_is_as_long_as_its_longest_example(runtime, monkeypatch):
    sim, expected = prepared(MIXED, runtime), []
    runner_run, lengths = type(sim.runner).run, torch.tensor(MIXED).flatten()

    def observed(runner, states, broadcast, plan):
        # The first call also plans the run.
        runner_run(runner, states, broadcast, plan)
        SEEN.clear()
        result = runner_run(runner, states, broadcast, plan)
        needed = [lengths[batch].max() for batches in plan.indices for batch in batches]
        expected.extend(min(each for each in BUCKET_LENGTHS if each >= one) for one in needed)
        assert SEEN == [(2, length) for length in expected[-6:]]
        return result

    monkeypatch.setattr(type(sim.runner), "run", observed)
    final(sim)
    assert set(expected) == {17, 37, 67}


@pytest.mark.extended
@pytest.mark.parametrize(
    "heavy",
    [pytest.param(execution_plan.MIN_THREADED_FLOPS, marks=pytest.mark.slow), 0],
    ids=["light", "traced by planning"],
)
def test_a_step_is_traced_once_for_each_length(monkeypatch, heavy):
    monkeypatch.setattr(execution_plan, "MIN_THREADED_FLOPS", heavy)
    sim = prepared(MIXED, Vmapped(1, program="recorded"), rounds=4)
    record, traced = trace.trace_function, []

    def counting(function, trees):
        before = len(SEEN)
        result = record(function, trees)
        traced.extend(length for _, length in SEEN[before:])
        return result

    monkeypatch.setattr(trace, "trace_function", counting)
    final(sim)
    assert sorted(traced) == [17, 37, 67]


def test_trials_are_trimmed():
    prepared(((5, 17, 9), (16, 4, 8)), Loop())
    counts = Counter(length for _, length in SEEN)
    # Each length is tried in both modes; the test set needs 37 tokens.
    assert (counts[CONTEXT], counts[67], counts[37]) == (2, 2, 4) and counts[17] > 10


def test_evaluations_group_examples_by_length(monkeypatch):
    sim = prepared(MIXED, Loop())
    scored = partial(score_model, sim.objective, sim.start, NO_PARTS, sim.train, 500)
    SEEN.clear()
    whole = scored()
    assert [shape for shape in SEEN if shape[0] > 1] == [(9, 17), (2, 37)] and (1, 67) in SEEN
    monkeypatch.setattr(model_outputs, "MAX_OUTPUT_ELEMENTS", 2 * 17 * TOKENS)
    SEEN.clear()
    assert scored() == pytest.approx(whole, rel=1e-12) and max(SEEN)[0] == 2


@pytest.mark.extended
@pytest.mark.parametrize(("batch_size", "accumulate"), [(17, 1), (34, 1), (35, 2)])
def test_a_batch_size_is_not_taken_for_a_length(batch_size, accumulate, untrimmed):
    options = {"lengths": [[9] * 35], "batch_size": batch_size, "accumulate": accumulate}
    options |= {"strategy": fedavg(0.1, 2), "rounds": 1}
    assert_close(run(**options), untrimmed(**options))


def test_a_size_of_the_model_is_not_taken_for_a_length():
    assert lengths_of(made(partial(Decoder, width=34))) == (37, 67)


def test_lengths_are_primes():
    assert all(length % factor for length in BUCKET_LENGTHS for factor in range(2, length))


def dropout_with_positions_first(module, output):
    rows = F.dropout(output.transpose(0, 1).flatten(0, 1), 0.5, module.training)
    return rows.unflatten(0, (-1, len(output))).transpose(0, 1)


@pytest.mark.extended
@pytest.mark.parametrize(
    "make",
    [
        partial(Decoder, causal=False),
        lambda: Then(lambda _, output: output / output.shape[1]),
        lambda: Then(lambda _, output: output + torch.zeros(CONTEXT, 1)),
        lambda: Then(lambda m, output: output + m.gate**8 * output.mean(1, keepdim=True)),
        lambda: Then(lambda m, output: output + m.training * output[:, -1:]),
        lambda: Then(dropout_with_positions_first),
        lambda: Then(lambda m, output: F.rrelu(output, training=m.training)),
        lambda: Then(lambda _, output: F.pad(output / output.shape[1], (0, 1), value=-1e12)),
    ],
    ids=[
        *("bidirectional", "reads the length", "one length only", "starts without the future"),
        *("future in train mode", "other dropout masks", "torch's generator", "excluded class"),
    ],
)  # fmt: skip
def test_models_that_read_the_padding_are_not_trimmed(make):
    assert lengths_of(made(make)) is None


def test_only_the_lengths_with_equal_outputs_are_used():
    # Like rotary embeddings that are rescaled for long sequences.
    model = made(lambda: Then(lambda _, output: output * (2 if output.shape[1] > 20 else 1)))
    assert lengths_of(model) == (37, 67)


@pytest.mark.extended
def test_a_bidirectional_model_keeps_its_bits(untrimmed):
    model = made(partial(Decoder, causal=False))
    assert torch.equal(run(model).params, untrimmed(model).params)


class OwnLoss(CrossEntropy):
    def forward(self, output, target):
        return super().forward(output, target) + 1e-9 * output.square().mean()


def hooked_loss():
    loss = CrossEntropy(ignore_index=-100, class_dim=-1)
    loss.register_forward_hook(lambda _, given, value: value + given[0].mean())
    return loss


@pytest.mark.parametrize(
    "loss",
    [
        lambda output, target: LOSS(output, target) + output.square().mean(),
        OwnLoss(ignore_index=-100, class_dim=-1),
        hooked_loss(),
        CrossEntropy("balanced", ignore_index=-100, class_dim=-1),
        CrossEntropy(class_dim=-1),
        cross_entropy,
    ],
    ids=["function", "subclass", "hook", "class weights", "ignores nothing", "default"],
)
def test_other_losses_get_the_padding_without_a_trial(loss):
    assert lengths_of(made(), loss) is None and not SEEN


def test_another_loss_ends_the_trimming():
    objective = prepared(MIXED, Loop()).objective
    assert objective.with_loss(LOSS).trimming == objective.trimming
    own = objective.with_loss(OwnLoss(ignore_index=-100))
    assert own.examples(Batch(torch.tensor([0])))[0].shape == (1, CONTEXT)


@pytest.mark.extended
def test_metrics_get_the_padding(untrimmed):
    metrics = {"mean_score": lambda output, target: float(output.mean())}
    ours = run(metrics=metrics)
    assert ours.history[-1]["test_mean_score"] != 0
    assert_close(ours, untrimmed(metrics=metrics))


def test_targets_beyond_the_trimmed_trial_are_checked():
    x, y = padded([5] * 9)
    y[-1, -1] = TOKENS
    with pytest.raises(ValueError, match=f"test: .* to {TOKENS}, and the model's {TOKENS} outputs"):
        run(test=(x, y))


@pytest.mark.extended
@pytest.mark.parametrize(
    "runtime",
    [pytest.param(Loop(), marks=pytest.mark.slow), Vmapped(program="recorded")],
    ids=["loop", "vmapped"],
)
def test_a_resumed_run_has_equal_bits(runtime, tmp_path):
    kept = {"runtime": runtime, "resume": tmp_path, "checkpoint": Checkpointing(keep=True)}
    run(rounds=1, **kept)
    assert torch.equal(run(rounds=2, **kept).params, run(rounds=2, runtime=runtime).params)


@pytest.mark.extended
def test_planning_does_not_depend_on_the_first_batch():
    # A resumed run plans with other batches.
    sim = prepared(MIXED, Vmapped())
    SEEN.clear()
    for rows in ([0, 2], [8, 9]):
        sim.runner._planner.client.gradients.step(sim.start, NO_PARTS, Batch(torch.tensor(rows)))
    assert SEEN == [(2, 67), (2, 67)]


@pytest.mark.extended
def test_in_a_loop_a_client_does_not_depend_on_the_examples_of_others():
    # A node of Flower may hold only its own.
    sim = prepared((MIXED[0], (CONTEXT,) * 7), Loop(), mime(0.1, 2))
    SEEN.clear()
    final(sim)
    # The first client's full gradient.
    assert {length for size, length in SEEN if size == 6} == {37}


@pytest.mark.extended
@pytest.mark.parametrize("kind", sample(["gpt2", "opt", "bloom", "llama"], 2))
def test_models_of_transformers_keep_their_dropout(kind, untrimmed):
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": WIDTH, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes |= {"ffn_dim": WIDTH, "intermediate_size": WIDTH, "word_embed_proj_dim": WIDTH}
    tokens = {"vocab_size": TOKENS, "bos_token_id": 0, "eos_token_id": 0}
    dropout = {"attention_dropout": 0.2, "hidden_dropout": 0.2}
    config = transformers.AutoConfig.for_model(kind, **sizes, **tokens, **dropout)
    model = made(lambda: CausalLM(transformers.AutoModelForCausalLM.from_config(config))).float()
    assert lengths_of(model) == (17, 37, 67)
    ours, theirs = (each(model, MIXED[1:], rounds=1, runtime=Loop()) for each in (run, untrimmed))
    assert torch.allclose(ours.params, theirs.params, rtol=0, atol=1e-5)


class AuxiliaryLoss(torch.autograd.Function):
    """Adds a loss in the backward pass only, as mixtures of experts do to balance their load."""

    @staticmethod
    def forward(ctx, output, loss):
        return output.clone()

    @staticmethod
    def backward(ctx, grad):
        return grad, grad.new_ones(())


def with_auxiliary_loss(module, output):
    return AuxiliaryLoss.apply(output, 1e-6 * output.square().mean()) if module.training else output


class ForLeftPadding(nn.Module):
    """Counts positions from the first token, on the assumption that all padding precedes it."""

    def __init__(self, padding_idx, counted=None):
        super().__init__()
        self.tokens = nn.Embedding(50_000, TOKENS, padding_idx)
        self.counted = counted or padding_idx or 0

    def forward(self, x):
        padding = (x == self.counted).sum(1, keepdim=True)
        return self.tokens(x) * (torch.arange(x.shape[1]) - padding).cos()[..., None]


@pytest.mark.extended
@pytest.mark.parametrize(
    "make",
    [
        lambda: Then(with_auxiliary_loss),
        lambda: nn.Embedding(TOKENS, TOKENS, scale_grad_by_freq=True),
    ],
    ids=["auxiliary loss", "gradient scaled by frequency"],
)
def test_a_gradient_that_reads_the_padding_keeps_its_bits(make, untrimmed):
    ours, theirs = (each(made(make), rounds=1, runtime=Loop()) for each in (run, untrimmed))
    assert torch.equal(ours.params, theirs.params)


@pytest.mark.parametrize("padding_idx", [None, 3])
def test_a_model_that_counts_padding_tokens_is_not_trimmed(padding_idx):
    assert lengths_of(made(partial(ForLeftPadding, padding_idx))) is None


@pytest.mark.extended
@pytest.mark.parametrize("counted", [40_123, 40_124], ids=["training set", "test set"])
def test_a_model_that_counts_the_padding_token_of_the_data_keeps_its_bits(counted, monkeypatch):
    def padded_with(token):
        x, y = padded((5, 9, 12))
        return x.masked_fill(torch.arange(CONTEXT) >= 12, token), y

    def result():
        model, test = made(partial(ForLeftPadding, None, counted)), padded_with(40_124)
        options = {"loss": LOSS, "test": test, "runtime": Loop(), "progress": False}
        return simulate(model, [padded_with(40_123)], fedavg(0.1, 1), 1, **options)

    ours = result()
    monkeypatch.setattr(placement, "find_safe_padding_trimming", lambda *_: None)
    theirs = result()
    assert torch.equal(ours.params, theirs.params)
    assert_close(ours, theirs)


@pytest.mark.parametrize("options", [{"sparse": True}, {"padding_idx": 3}], ids=str)
def test_other_options_of_an_embedding_allow_trimming(options):
    assert lengths_of(made(lambda: nn.Embedding(TOKENS, TOKENS, **options))) == (17, 37, 67)
