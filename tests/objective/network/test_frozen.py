"""Frozen parameters are held once, may be stored in 16 bits, and layers may be recomputed."""

import pickle
from copy import deepcopy

import pytest
import torch
from torch import nn

import fedlocal
from fedlocal import CrossEntropy
from fedlocal.models import CausalLM, causal_lm, gpt
from fedlocal.objective.network import frozen, upcasting
from fedlocal.objective.network import model as placement
from fedlocal.runs.checkpoints.fingerprint import params_sha256
from fedlocal.runs.results import result as shared_model
from strategies import fedavg, flora
from tests.support import fake_cuda

pytestmark = pytest.mark.extended

VOCABULARY = 32
CPU = {"device": "cpu", "progress": False}


@pytest.fixture(autouse=True)
def as_if_large(monkeypatch):
    """Treat tiny tensors as large ones: share them, and read and convert them in blocks."""
    monkeypatch.setattr(placement, "_MAX_COPIED_BYTES", 0)
    monkeypatch.setattr(upcasting, "_BLOCK_ON_CPU", 400)


def save_base(folder, kind, **config):
    import transformers

    transformers.utils.logging.disable_progress_bar()
    torch.manual_seed(0)
    model = getattr(transformers, kind)
    tokens = {"vocab_size": VOCABULARY, "bos_token_id": 0, "eos_token_id": 0}
    model(model.config_class(**tokens, **config)).bfloat16().save_pretrained(folder)
    return folder


def save_llama(folder, width, layers):
    sizes = {"hidden_size": width, "intermediate_size": 2 * width, "num_attention_heads": 2}
    return save_base(folder, "LlamaForCausalLM", num_hidden_layers=layers, **sizes)


@pytest.fixture(scope="module")
def bases(tmp_path_factory):
    """Folders of models in bfloat16; GPT-2 has dropout, biases and tied embeddings."""
    folder = tmp_path_factory.mktemp("bases")
    sizes = {"n_positions": 24, "n_embd": 16, "n_layer": 1, "n_head": 2}
    gpt2 = save_base(folder / "gpt2", "GPT2LMHeadModel", **sizes)
    return {"gpt2": gpt2, "llama": save_llama(folder / "llama", 16, 1)}


def load(folder, **settings):
    torch.manual_seed(1)
    return causal_lm((8,), VOCABULARY, VOCABULARY, str(folder), {"r": 2}, **settings)


def draw_tokens(count=4, length=8):
    generator = torch.Generator().manual_seed(2)
    return [tuple(torch.randint(VOCABULARY, (2, count, length), generator=generator)) for _ in "ab"]


def tune(model, strategy=None, clients=None, batch_size=2, **options):
    strategy, clients = strategy or fedavg(1.0, 2), clients or draw_tokens()
    return fedlocal.simulate(model, clients, strategy, 1, batch_size, **CPU | options)


def make_network():
    torch.manual_seed(0)
    body = nn.Sequential(nn.Linear(4, 8), nn.LayerNorm(8), nn.Tanh()).requires_grad_(False)
    return nn.Sequential(nn.Linear(4, 4), body.bfloat16().float(), nn.Linear(8, 3))


def train(model, strategy=None, **options):
    generator = torch.Generator().manual_seed(0)
    clients = [(torch.randn(6, 4, generator=generator), torch.arange(6) % 3) for _ in "ab"]
    strategy = strategy or fedavg(0.5, 2)
    return fedlocal.simulate(model, clients, strategy, 2, 3, test=clients[0], **CPU | options)


def copy_state(model):
    return {name: tensor.clone() for name, tensor in model.state_dict().items()}


def assert_state(model, state):
    torch.testing.assert_close(model.state_dict(), state, rtol=0, atol=0)


def get_dtypes(model, is_trained):
    return {one.dtype for one in model.parameters() if one.requires_grad == is_trained}


def test_trials_clients_and_evaluations_read_the_callers_frozen_tensors(tmp_path):
    model, addresses = make_network(), set()
    model[1][0].register_forward_pre_hook(lambda layer, _: addresses.add(layer.weight.data_ptr()))
    result = train(model, frozen=["0"], personal=["2.bias"], frozen_dtype="float32")
    result.save(tmp_path)
    assert addresses == {model[1][0].weight.data_ptr()}
    assert isinstance(vars(result)["model"], shared_model.DeferredModelCopy)
    assert model[0].weight.requires_grad


@pytest.mark.parametrize(
    ("dtype", "most"), [pytest.param(None, 2.6, marks=pytest.mark.slow), ("bfloat16", 1.3)]
)
def test_a_gpu_holds_one_copy_of_the_base(tmp_path, monkeypatch, dtype, most):
    monkeypatch.setattr(upcasting, "_BLOCK_ON_GPU", 1 << 16)
    monkeypatch.setattr(upcasting, "_BLOCK_ON_CPU", 1 << 16)
    stored = (save_llama(tmp_path, 384, 1) / "model.safetensors").stat().st_size
    model = load(tmp_path, frozen_dtype=dtype)
    with fake_cuda.present() as gpu:
        before = gpu.used
        tune(model, fedavg(1.0, 1), draw_tokens(2, 2), device="gpu")
        assert stored < gpu.peak - before < most * stored


def test_changing_a_returned_model_changes_no_other():
    model, seen = make_network(), []

    class Zero(fedlocal.Callback):
        def on_round(self, run):
            seen.append(run.model[1][0].weight.data.zero_())

    state, best = copy_state(model), fedlocal.Checkpointing(best="test_loss")
    result = train(model, checkpoint=best, callbacks=[Zero()])
    x, y = torch.ones(2, 4), torch.arange(2)
    for returned in (result.client_model(0), result.adapted_model(x, y, 1), result.model):
        assert torch.equal(returned[1][0].weight, state["1.0.weight"])
        returned[1][0].weight.data.zero_()
    assert seen and torch.equal(result.best.model[1][0].weight, state["1.0.weight"])
    assert_state(model, state)


def test_a_client_model_does_not_overwrite_a_global_model_that_was_frozen_later():
    result = train(make_network(), personal=["2"])
    state = copy_state(result.model.requires_grad_(False))
    assert not torch.equal(result.client_model(0)[2].weight, state["2.weight"])
    assert_state(result.model, state)


def test_a_result_notices_that_the_initial_model_has_changed(tmp_path, monkeypatch):
    model = make_network()
    shared, read = (train(model, frozen_dtype="float32") for _ in "ab")
    default, state = train(model), copy_state(read.model)
    monkeypatch.setattr(placement, "_MAX_COPIED_BYTES", 1 << 20)
    small = train(model, frozen_dtype="float32")
    model[1][0].weight.data[-1, -1] += 1
    for use in (
        lambda: shared.model,
        lambda: shared.client_model(0),
        lambda: shared.save(tmp_path),
    ):
        with pytest.raises(
            RuntimeError, match=r"1\.0\.weight, which this result shares .* changed"
        ):
            use()
    assert_state(read.model, state)
    assert_state(small.model, state)
    assert_state(default.model, state)


def test_a_model_whose_copy_does_not_fit_shares_with_a_warning(monkeypatch, caplog):
    monkeypatch.setattr(frozen, "read_available_memory", lambda: 0)
    model = make_network()
    assert train(model).model[1][0].weight.data_ptr() == model[1][0].weight.data_ptr()
    assert "so this model shares them" in caplog.text


class Merging(nn.Linear):
    """Adds its trained bias to its frozen weight in eval mode."""

    replaces = False

    def train(self, mode=True):
        change = (self.training - mode) * self.bias.data[:, None]
        if self.replaces:
            self.weight.data = self.weight.data + change
        else:
            self.weight.data[1:] += change[1:]
        return super().train(mode)


@pytest.mark.parametrize("replaces", [False, True])
def test_a_refused_eval_leaves_the_callers_tensors_unchanged(replaces):
    model = Merging(4, 3)
    model.replaces, state = replaces, copy_state(model)
    with pytest.raises(ValueError, match=r"eval\(\) changes the frozen parameter weight"):
        train(model, frozen=["weight"])
    assert_state(model, state)


def test_a_forward_that_writes_once_to_a_frozen_parameter_is_refused():
    model = make_network()
    model[1][0].register_forward_pre_hook(lambda layer, x: (layer.weight.clamp_(min=0), x)[1])
    with pytest.raises(ValueError, match=r"forward writes to the parameter 1\.0\.weight"):
        train(model)


@pytest.mark.parametrize(
    "write",
    [
        lambda weight: weight.clamp_(min=0),
        lambda weight: weight.data.mul_(0.5),
        lambda weight: weight.detach().__setitem__(0, 1),
        lambda weight: weight[0].zero_(),
        lambda weight: nn.functional.embedding(torch.arange(2), weight, max_norm=0.1),
    ],
)
def test_a_write_to_a_parameter_in_16_bits_is_refused_and_not_lost(write):
    model = make_network()
    model[1][0].register_forward_pre_hook(lambda layer, x: (write(layer.weight), x)[1])
    with pytest.raises(ValueError, match="forward writes to a frozen parameter"):
        train(model, frozen_dtype="bfloat16")


def test_a_model_may_write_to_rows_that_it_has_gathered():
    model = make_network()
    model[1][0].register_forward_pre_hook(lambda layer, x: x[0] + layer.weight[[0]].mul_(2))
    torch.testing.assert_close(train(model, frozen_dtype="bfloat16").params, train(model).params)


def test_a_parameter_that_overflows_float16_is_refused():
    model = make_network()
    model[1][1].weight[0] = 1e5
    with pytest.raises(ValueError, match=r"up to 65504, .* use frozen_dtype=bfloat16"):
        train(model, frozen_dtype="float16")


def test_digests_and_checks_read_all_blocks(monkeypatch):
    tensor, model = torch.randn(7, 5).T, make_network()
    whole = params_sha256(tensor)
    monkeypatch.setattr(frozen, "_BLOCK", 8)
    assert params_sha256(tensor) == whole
    model[1][0].weight[-1, -1] = torch.nan
    with pytest.raises(ValueError, match=r"1\.0\.weight holds NaN"):
        train(model)


def test_flora_merges_in_float32_and_leaves_the_callers_model_unchanged(bases):
    results = []
    for dtype in (None, "bfloat16"):
        model = load(bases["llama"], frozen_dtype=dtype)
        state, trained = copy_state(model), [one.requires_grad for one in model.parameters()]
        results.append(result := tune(model, flora(1.0, 2)))
        assert all(change.any() for change in result.merged.values())
        result.model.model.merge_and_unload()
        assert_state(model, state)
        assert trained == [one.requires_grad for one in model.parameters()]
    torch.testing.assert_close(results[1].params, results[0].params)


@pytest.mark.parametrize("name", ["llama", "gpt2"])
def test_both_settings_give_the_plain_run(bases, name):
    clients = draw_tokens(length=20)
    clients[0][1][:, 9:] = -100
    options = {"clients": clients, "test": clients[0], "dtype": "float32"}
    options["loss"] = CrossEntropy(ignore_index=-100)
    plain = tune(load(bases[name]), **options)
    saving = load(bases[name], frozen_dtype="bfloat16", gradient_checkpointing=True)
    result = tune(saving, **options)
    assert not torch.equal(plain.params, plain.sim.start)
    torch.testing.assert_close(result.params, plain.params)
    assert result.history[-1]["test_loss"] == pytest.approx(plain.history[-1]["test_loss"])
    assert result.ledger.uplink_bytes == plain.ledger.uplink_bytes
    assert result.sim.objective.rowwise and result.sim.objective.trimming
    assert get_dtypes(result.model, False) == {torch.bfloat16}
    assert get_dtypes(result.model, True) == {torch.float32}
    restored, x = pickle.loads(pickle.dumps(result)).model, clients[0][0]
    torch.testing.assert_close(restored(x), plain.model(x))
    prompt = {"input_ids": x[:1, :3], "max_new_tokens": 2, "pad_token_id": 0}
    assert torch.equal(restored.model.generate(**prompt), plain.model.model.generate(**prompt))


def test_checkpointing_keeps_the_bits_and_saves_memory(tmp_path):
    sizes = {"n_positions": 16, "n_embd": 8, "n_layer": 2, "n_head": 1}
    model = load(save_base(tmp_path, "GPT2LMHeadModel", **sizes))
    options = {"clients": draw_tokens(64, 16), "batch_size": 64, "device": "gpu"}
    outcomes = []
    # Without checkpointing, the default runtime would batch the clients.
    for settings in ({"runtime": "loop"}, {"gradient_checkpointing": True}):
        with fake_cuda.present() as gpu:
            before = gpu.used
            result = tune(model, fedavg(1.0, 1), **settings, **options)
            outcomes.append((result.params.cpu(), gpu.peak - before))
    (plain, most), (again, less) = outcomes
    assert torch.equal(plain, again) and less < 0.7 * most


def test_private_steps_with_both_settings(bases):
    privacy = fedlocal.ExamplePrivacy(noise=0.0, clip=0.01, seed=0)
    settings = {"frozen_dtype": "bfloat16", "gradient_checkpointing": True}
    plain, saving = (tune(load(bases["gpt2"]), privacy=privacy, **one) for one in ({}, settings))
    torch.testing.assert_close(saving.params, plain.params)


class Cached(CausalLM):
    """Calls the model with its default of a key-value cache."""

    def forward(self, x):
        return self.model(x).logits


def test_checkpointing_of_a_users_model_recomputes_without_a_cache(bases):
    model, calls = Cached(load(bases["llama"]).model), []
    model.model.get_base_model().model.layers[0].mlp.register_forward_pre_hook(
        lambda *_: calls.append(None)
    )
    result = tune(model, gradient_checkpointing=True)
    calls.clear()
    result.model(draw_tokens()[0][0]).sum().backward()
    assert len(calls) == 2 and model.model.config.use_cache


def test_a_model_in_bfloat16_computes_as_it_is_without_the_setting(bases):
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM

    base = AutoModelForCausalLM.from_pretrained(bases["llama"], dtype=torch.bfloat16)
    result = tune(CausalLM(get_peft_model(base, LoraConfig(r=2))))
    assert result.params.dtype == torch.float32 and not torch.equal(result.params, result.sim.start)
    assert result.model(draw_tokens()[0][0]).dtype == torch.bfloat16


@pytest.mark.parametrize(
    "options",
    [pytest.param({}, marks=pytest.mark.slow), {"dtype": "float64"}, {"accumulate": 2}],
    ids=str,
)
def test_any_module_computes_with_frozen_parameters_in_16_bits(options):
    model, plain = make_network(), train(make_network(), **options)
    model[1].bfloat16()
    result = train(model, frozen_dtype=torch.bfloat16, **options)
    torch.testing.assert_close(result.params, plain.params)
    assert get_dtypes(result.model, False) == {torch.bfloat16} and "forward" not in vars(model)


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_mixed_precision_with_frozen_parameters_in_16_bits(dtype):
    plain, result = (train(make_network(), precision="bf16", frozen_dtype=d) for d in (None, dtype))
    rounding = torch.finfo(torch.bfloat16).eps
    torch.testing.assert_close(result.params, plain.params, rtol=0, atol=rounding)


class Layers(nn.Module):
    """Layers that read their parameters by other functions than `linear`."""

    def __init__(self):
        super().__init__()
        self.first, self.conv = nn.Linear(4, 4), nn.Conv1d(1, 2, 1)
        self.lstm, self.attention = nn.LSTM(4, 4), nn.MultiheadAttention(4, 1, dropout=0.1)

    def forward(self, x):
        x = self.lstm(self.conv(self.first(x)[:, None]).transpose(0, 1))[0]
        return self.attention(x, x, x)[0][-1] @ self.attention.out_proj.weight.T


def test_other_layers_and_patterns():
    model, patterns = Layers().bfloat16().float(), ["conv", "lstm", "attention"]
    plain, result = (train(model, frozen=patterns, frozen_dtype=d) for d in (None, "bfloat16"))
    torch.testing.assert_close(result.params, plain.params)
    assert get_dtypes(model, True) == {torch.float32} and not get_dtypes(model, False)


def test_gpt_recomputes_with_frozen_parameters_in_16_bits():
    model = gpt((8,), VOCABULARY, VOCABULARY, layers=1, heads=1, width=8, checkpointing=True)
    model, patterns = model.bfloat16().float(), ["blocks"]
    plain, result = (tune(model, frozen=patterns, frozen_dtype=d) for d in (None, "bfloat16"))
    torch.testing.assert_close(result.params, plain.params)


def test_a_method_trains_with_frozen_parameters_in_16_bits():
    plain = train(make_network(), fedlocal.Method(lr=0.5, period=2))
    result = train(make_network(), fedlocal.Method(lr=0.5, period=2), frozen_dtype="bfloat16")
    torch.testing.assert_close(result.params, plain.params)
    assert result.ledger.uplink_bytes == plain.ledger.uplink_bytes
    own = train(lambda _: make_network(), fedlocal.Method(), frozen_dtype="bfloat16").client_model(
        1
    )
    assert get_dtypes(own, False) == {torch.bfloat16}


def test_a_run_does_not_resume_with_another_frozen_dtype(tmp_path):
    train(make_network(), resume=tmp_path)
    with pytest.raises(ValueError, match="another run: initial model"):
        train(make_network(), resume=tmp_path, frozen_dtype="bfloat16")


def test_an_interrupted_forward_leaves_no_conversion_behind():
    model = train(make_network(), frozen_dtype="bfloat16").model

    def interrupt(*_):
        raise KeyboardInterrupt

    copied = deepcopy(model)
    model[2].register_forward_hook(interrupt)
    with pytest.raises(KeyboardInterrupt):
        model(torch.ones(1, 4))
    assert model[1][0].weight.dtype == torch.bfloat16
    del model
    assert copied[1](torch.ones(1, 4)).dtype == torch.float32


def test_messages(caplog):
    with pytest.raises(ValueError, match=r"frozen_dtype must be bfloat16, .* got 'int8'"):
        train(make_network(), frozen_dtype="int8")
    with pytest.raises(ValueError, match="gradient_checkpointing must be True or False, got 'no'"):
        train(make_network(), gradient_checkpointing="no")
    (mixed := make_network())[1].bfloat16()
    with pytest.raises(ValueError, match=r"the model fails on .* 16 bits, set frozen_dtype$"):
        train(mixed)
    train(nn.Linear(4, 3), frozen_dtype="bfloat16", gradient_checkpointing=True)
    assert "frozen_dtype has no effect: the model has no frozen parameters" in caplog.text
    assert "gradient_checkpointing has no effect" in caplog.text
