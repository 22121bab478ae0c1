"""Methods around a training loop of the user's own end in the bits of fedlocal's own clients."""

from dataclasses import replace
from functools import partial

import pytest
import torch
from flwr.app import ArrayRecord
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import fixedclipping_mod
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyServerSideFixedClipping,
)
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils.prune import l1_unstructured

import fedlocal
import strategies
from fedlocal.flower import local_round, run_in_process, strategy_of
from fedlocal.flower.user_app.inprocess import faultless
from fedlocal.flower.user_app.training_loop import StepSizeLog
from fedlocal.slots.compress import Natural
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import FLTrust, Median
from tests.support.choices import sample
from tests.support.flower import user_loop
from tests.support.flower.user_loop import (
    LR,
    METHODS,
    H,
    K,
    app,
    data,
    net,
    params,
    plain_loop,
)
from tests.support.slots.stateful import HighestLoss, SecondModel

pytestmark = pytest.mark.extended


def params_of(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def replace_net(monkeypatch, build):
    """Use another model in the app and in the simulation that it is compared with."""
    monkeypatch.setattr(user_loop, "net", build)
    monkeypatch.setitem(globals(), "net", build)


def ours(method, rounds=3, model=None, **options):
    settings = {"batch_size": None, "device": "cpu", "runtime": "loop", "progress": False}
    return fedlocal.simulate(model or net(), data(), method, rounds, **(settings | options))


@pytest.mark.parametrize("name", sample(METHODS, 3, keep=["fedexp", "two_sided_vrl"]))
def test_the_same_bits_as_our_own_clients(name):
    assert torch.equal(params(app(METHODS[name])), ours(METHODS[name]).params)


def test_a_robust_rule_counts_and_needs_enough_clients(caplog):
    median = replace(METHODS["local_sgd"], mixing=Median())
    assert torch.equal(params(app(median)), ours(median).params)
    too_few = replace(median, mixing=Median(f=K))
    assert torch.equal(params(app(too_few, rounds=1)), params_of(net()))
    assert "too few" in caplog.text


def test_metrics_and_evaluation_are_averaged_by_examples():
    result = app(METHODS["vrl_sgd"])
    losses = [(len(x), plain_loop(net(), x, y)) for x, y in data()]
    mean = sum(n * loss for n, loss in losses) / sum(n for n, _ in losses)
    assert result.train_metrics_clientapp[1]["loss"] == pytest.approx(mean)
    model = ours(METHODS["vrl_sgd"]).model
    x, y = map(torch.cat, zip(*data(), strict=True))
    right = float((model(x).argmax(1) == y).double().mean())
    assert result.evaluate_metrics_clientapp[3]["accuracy"] == pytest.approx(right)


def test_a_metric_that_some_clients_do_not_report_is_averaged_over_the_others(caplog):
    """A mean with zeros in their place would be wrong."""

    def carry(message):
        metrics = message.content.metric_records.get("metrics") if message.has_content() else None
        if metrics and "loss" in metrics and metrics["num-examples"] == 8:
            del metrics["loss"]
        return (message,)

    result = app(METHODS["local_sgd"], rounds=1, carry=carry)
    losses = [(len(x), plain_loop(net(), x, y)) for x, y in data()[1:]]
    mean = sum(n * loss for n, loss in losses) / sum(n for n, _ in losses)
    assert result.train_metrics_clientapp[1]["loss"] == pytest.approx(mean)
    assert "the means are of loss, num-examples over 3 of 4 clients" in caplog.text


def test_momentum_counts_with_its_effective_step():
    """PyTorch's optimiser begins every round with an empty buffer."""
    method = METHODS["vrl_sgd"]

    def with_momentum(model, x, y):
        return plain_loop(model, x, y, momentum=0.9)

    reference = ours(replace(method, inner=sgd(LR, "reset", momentum=0.9)))
    torch.testing.assert_close(params(app(method, loop=with_momentum)), reference.params)


def test_a_closure_is_corrected_too():
    """Lightning computes the gradients within `optimizer.step`."""

    def with_closure(model, x, y):
        optimiser = torch.optim.SGD(model.parameters(), lr=LR)

        def closure():
            optimiser.zero_grad()
            loss = cross_entropy(model(x), y)
            loss.backward()
            return loss

        return [float(optimiser.step(closure).detach()) for _ in range(H)][-1]

    method = METHODS["scaffold"]
    assert torch.equal(params(app(method, loop=with_closure)), ours(method).params)


def test_running_statistics_are_averaged():
    result = app(METHODS["local_sgd"], norm=True)
    reference = ours(METHODS["local_sgd"], model=net(norm=True)).model.state_dict()
    for name, value in result.arrays.to_torch_state_dict().items():
        torch.testing.assert_close(value, reference[name])


@pytest.mark.parametrize(
    "name", [pytest.param("scaffold", marks=pytest.mark.slow), "double_compression"]
)
def test_a_client_whose_reply_is_lost_goes_on_from_the_state_before(name):
    """The result is that of a run in which the client was silent in that round."""
    seen = []

    def carry(message):
        data = message.metadata
        if data.reply_to_message_id and data.message_type == "train":
            seen.append(data.src_node_id)
            if len(seen) == K + 2:
                return ()
        return (message,)

    result = app(METHODS[name], rounds=4, carry=carry)
    lost = sorted(set(seen)).index(seen[K + 1])
    silent = fedlocal.DropOut(outages=[[lost, 1, 2]])
    assert torch.equal(params(result), ours(METHODS[name], rounds=4, faults=silent).params)


def failure(method, caplog, **options):
    """Run an app that fails, and return what its log says."""
    with pytest.raises((RuntimeError, ValueError)) as error:
        app(method, **options)
    return f"{error.value}\n{caplog.text}"


def test_an_optimiser_that_does_not_suit_the_method_is_refused(caplog, capfd):
    def with_adam(model, x, y):
        return plain_loop(model, x, y, torch.optim.Adam)

    text = failure(METHODS["vrl_sgd"], caplog, loop=with_adam) + capfd.readouterr().err
    assert "each local step is a known multiple of its direction" in text
    # Proximal terms and averages take any optimiser.
    assert len(app(METHODS["fedprox"], loop=with_adam).train_metrics_clientapp) == 3


def test_an_optimiser_of_a_part_of_the_model(caplog):
    """Averages take several optimisers; a drift is that of the whole model."""

    def in_parts(model, x, y):
        parts = [torch.optim.SGD(layer.parameters(), lr=LR) for layer in (model[0], model[2])]
        for _ in range(H):
            model.zero_grad()
            loss = cross_entropy(model(x), y)
            loss.backward()
            for part in parts:
                part.step()
        return float(loss.detach())

    method = METHODS["fedprox"]
    assert torch.equal(params(app(method, loop=in_parts)), ours(method).params)
    assert "has 2 of 4 trained tensors" in failure(METHODS["vrl_sgd"], caplog, loop=in_parts)


def test_unequal_numbers_of_steps_are_refused_where_they_matter(caplog):
    def by_examples(model, x, y):
        return plain_loop(model, x, y, steps=len(x))

    assert "8 to 11" in failure(METHODS["vrl_sgd"], caplog, loop=by_examples)
    assert len(app(METHODS["fednova"], loop=by_examples).train_metrics_clientapp) == 3


@pytest.mark.parametrize(
    ("method", "words"),
    [
        (strategies.mime(), "gradients over all examples"),
        (strategies.async_local_sgd(), "does not have the synchronous rounds"),
        (strategies.choco_sgd(), "the mean of models that clients keep"),
        (strategies.adacomm(), "decides the number of local steps"),
        (strategies.pfedme(), "a personalized model on each client"),
        (strategies.one_shot(), "decides the number of local steps"),
        (replace(strategies.local_sgd(), mixing=FLTrust()), "server-side examples"),
        (strategies.fedproto(), "clients exchange features in place of their models"),
        (replace(strategies.local_sgd(), sampling=HighestLoss()), "learns from earlier"),
        (replace(strategies.local_sgd(), correction=SecondModel(0.1, 1.0)), "learns from earlier"),
    ],
)
def test_methods_that_need_more_are_refused(method, words):
    with pytest.raises(ValueError, match=words):
        strategy_of(method)


def test_flowers_mods_and_strategies_for_differential_privacy():
    """Without a bound that is reached, and without noise, they change no more than rounding."""
    method = METHODS["slowmo"]
    plain = params(app(method))

    def clipped(norm):
        wrap = partial(
            DifferentialPrivacyClientSideFixedClipping,
            noise_multiplier=0.0,
            clipping_norm=norm,
            num_sampled_clients=K,
        )
        return params(app(method, wrap=wrap, mods=[fixedclipping_mod]))

    torch.testing.assert_close(clipped(1e9), plain)
    assert (clipped(1e-3) - params_of(net())).norm() < 0.1 * (plain - params_of(net())).norm()


def test_a_model_that_is_changed_between_rounds_is_taken_over():
    """As by noise that a wrapper of the strategy adds."""

    class Halved:
        def __init__(self, strategy):
            self.strategy = strategy
            self.start = partial(type(strategy).start, self)

        def __getattr__(self, name):
            return getattr(self.strategy, name)

        def aggregate_train(self, server_round, replies):
            arrays, metrics = self.strategy.aggregate_train(server_round, replies)
            halves = {name: t / 2 for name, t in arrays.to_torch_state_dict().items()}
            return ArrayRecord(halves), metrics

    model, method = net(), METHODS["local_sgd"]
    for _ in range(3):
        model = ours(method, rounds=1, model=model).model
        with torch.no_grad():
            for parameter in model.parameters():
                parameter /= 2
    torch.testing.assert_close(params(app(method, wrap=Halved)), params_of(model))


def test_another_method_on_the_clients_is_refused(monkeypatch, caplog):
    of_server = partial(local_round, METHODS["local_sgd"])
    monkeypatch.setattr(user_loop, "local_round", lambda _, *rest: of_server(*rest))
    assert "the ServerApp has another method" in failure(METHODS["scaffold"], caplog)


@pytest.mark.parametrize("count", [0, -5, float("nan")])
def test_a_client_without_examples_has_no_weight(count, caplog):
    with pytest.raises(RuntimeError, match="no client's reply could be used"):
        app(METHODS["local_sgd"], count=count)
    assert "num_examples must be positive" in caplog.text


def test_updates_travel_compressed():
    sizes = []

    def carry(message):
        if message.metadata.reply_to_message_id and "arrays" in message.content:
            sizes.append(len(message.content["arrays"]["upload"].data))
        return (message,)

    app(replace(METHODS["local_sgd"], uplink=Natural()), rounds=1, carry=carry)
    # A header of 32 bytes, and nine bits for each of 53 parameters.
    assert sizes == [32 + 60] * K


def steps(model, x, y, optimiser, count=H, after=lambda: None):
    """Take steps of an optimiser; return the last loss."""
    for _ in range(count):
        optimiser.zero_grad()
        loss = cross_entropy(model(x), y)
        loss.backward()
        optimiser.step()
        after()
    return float(loss.detach())


def sgd_of(model, **options):
    return torch.optim.SGD(model.parameters(), **({"lr": LR} | options))


@pytest.mark.parametrize(
    "name", [pytest.param("vrl_sgd", marks=pytest.mark.slow), "scaffold", "fednova"]
)
def test_every_optimiser_of_a_round_counts(name):
    """A loop may create an optimiser for each epoch."""

    def by_epoch(model, x, y):
        return [steps(model, x, y, sgd_of(model), 1) for _ in range(H)][-1]

    assert torch.equal(params(app(METHODS[name], loop=by_epoch)), ours(METHODS[name]).params)


def test_step_size_and_momentum_may_change_within_a_round():
    """The drift of the first client is its mean gradient less that of all, whatever the steps."""

    def cycled(model, x, y):
        optimiser = sgd_of(model, momentum=0.9)
        cycle = torch.optim.lr_scheduler.OneCycleLR(optimiser, max_lr=0.2, total_steps=H + 1)
        return steps(model, x, y, optimiser, after=cycle.step)

    # With full participation both methods have the same rule.
    results = [params(app(METHODS[name], loop=cycled)) for name in ("vrl_sgd", "scaffold")]
    torch.testing.assert_close(*results)


@pytest.mark.parametrize("options", [{"nesterov": True}, {"dampening": 0.3}])
def test_lengths_are_what_a_constant_gradient_makes(options):
    ends = []
    for mu in (0.0, 0.7):
        log, w = StepSizeLog(0.7), torch.zeros((), dtype=torch.float64, requires_grad=True)
        optimiser = torch.optim.SGD([w], lr=0.1, momentum=0.9, **options)
        for rate, momentum in ((0.1, 0.9), (0.3, 0.5), (0.2, 0.8)):
            optimiser.param_groups[0].update(lr=rate, momentum=momentum)
            w.grad = 1 + mu * w.detach()
            log.record_step(optimiser)
            optimiser.step()
        ends.append(-float(w.detach()))
    assert [sum(log.effective_step_sizes), log.proximal_step_sum] == pytest.approx(ends, rel=1e-14)


@pytest.mark.parametrize("mu", [0.0, 0.5])
def test_fednova_normalises_by_the_momentum_of_the_loop(mu, monkeypatch):
    """Clients with constant gradients move the model along their mean, whatever their steps."""

    def loop(model, x, y):
        optimiser = sgd_of(model, momentum=0.9)
        for _ in range(3 + 5 * (len(x) % 3)):
            optimiser.zero_grad()
            (model.weight @ x.mean(0)).sum().backward()
            optimiser.step()
        return 0.0

    replace_net(monkeypatch, lambda norm=False: nn.Linear(6, 1, bias=False).double())
    monkeypatch.setattr(nn.Linear, "reset_parameters", lambda self: nn.init.zeros_(self.weight))
    moves = [
        params(app(strategies.fednova(mu=mu, momentum=b), 1, loop=loop, count=1)) for b in (0, 0.5)
    ]
    mean = torch.stack([x.mean(0) for x, _ in data()]).mean(0)
    reached = []
    for x, _ in data():
        velocity, steps = 0.0, []
        for _ in range(3 + 5 * (len(x) % 3)):
            velocity = 0.9 * velocity + 1
            steps.append(LR * velocity)
        reached.append(sum(steps))
    for move in moves:
        torch.testing.assert_close(move, -sum(reached) / K * mean, rtol=1e-12, atol=0)


def test_a_second_step_with_the_same_gradients_is_corrected_once():
    def twice(model, x, y):
        optimiser = sgd_of(model)
        loss = steps(model, x, y, optimiser, H - 1)
        optimiser.step()
        return loss

    def reference(model, x, y):
        optimiser = sgd_of(model)
        loss = steps(model, x, y, optimiser, H - 1)
        # The same gradients, in tensors that no correction has touched.
        for p in model.parameters():
            p.grad = p.grad.clone()
        optimiser.step()
        return loss

    method = METHODS["scaffold"]
    assert torch.equal(params(app(method, loop=twice)), params(app(method, loop=reference)))


def test_tied_parameters_stay_tied(monkeypatch):
    def tied():
        with torch.random.fork_rng():
            torch.manual_seed(2)
            model = nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6)).double()
        model[2].weight = model[0].weight
        return model

    replace_net(monkeypatch, lambda norm=False: tied())
    for name in ("vrl_sgd", "double_compression"):
        result = app(METHODS[name])
        arrays = result.arrays.to_torch_state_dict()
        assert torch.equal(arrays["0.weight"], arrays["2.weight"])
        assert torch.equal(params(result), ours(METHODS[name], model=tied()).params)


def test_integer_buffers_stay_exact(monkeypatch):
    values = [*range(60), 123456789]

    def with_table(made=net):
        model = made()
        model.register_buffer("table", torch.tensor(values))
        return model.float()

    replace_net(monkeypatch, lambda norm=False: with_table())
    arrays = app(METHODS["local_sgd"], loop=in_float).arrays.to_torch_state_dict()
    assert arrays["table"].tolist() == values


def in_float(model, x, y):
    return plain_loop(model, x.float(), y)


def restored(model, x, y):
    """Undo the last steps, as a loop does that keeps its best epoch."""
    optimiser = sgd_of(model)
    steps(model, x, y, optimiser, 2)
    best = {name: t.clone() for name, t in model.state_dict().items()}
    loss = steps(model, x, y, optimiser, 2)
    model.load_state_dict(best)
    return loss


def several_rates(model, x, y):
    optimiser = sgd_of(model)
    optimiser.add_param_group({"params": [nn.Parameter(torch.zeros(1))], "lr": LR})
    steps(model, x, y, optimiser, 1)
    optimiser.param_groups[1]["lr"] = 0.5
    return steps(model, x, y, optimiser, 1)


def own_rate(model, x, y):
    return steps(model, x, y, sgd_of(model, lr=LR * len(x)))


def scaled(model, x, y):
    optimiser = sgd_of(model)
    # GradScaler sets this for an optimiser that divides by the scale itself.
    optimiser.grad_scale = torch.tensor(4.0)
    return steps(model, x, y, optimiser)


@pytest.mark.parametrize(
    ("loop", "words"),
    [
        (restored, "by restoring its best epoch"),
        (several_rates, "several learning rates"),
        (own_rate, "equal learning rates on all clients"),
        (scaled, "scaler.unscale_"),
    ],
)
def test_loops_that_do_not_suit_a_drift_are_refused(loop, words, caplog):
    assert words in failure(METHODS["vrl_sgd"], caplog, loop=loop)


def test_a_frozen_parameter_that_the_loop_changes_is_refused(caplog, monkeypatch):
    def teacher(model, x, y):
        with torch.no_grad():
            model[0].bias += 1
        return steps(model, x, y, sgd_of(model))

    def frozen(norm=False, made=net):
        model = made()
        model[0].bias.requires_grad_(False)
        return model

    replace_net(monkeypatch, frozen)
    text = failure(METHODS["local_sgd"], caplog, loop=teacher)
    assert "0.bias has requires_grad=False" in text


def in_turn(client_method, server_main):
    """Run an app whose ServerApp uses several strategies or starts."""
    client, server, found = ClientApp(), ServerApp(), []

    @client.train()
    def train(message, context):
        (x, y), model = data()[context.node_config["partition-id"]], net()
        with local_round(client_method, model, message, context) as local:
            plain_loop(model, x, y)
        return local.reply(len(x))

    server.main()(lambda grid, context: found.extend(server_main(grid)))
    run_in_process(server, client, K)
    return found


def test_two_strategies_take_turns():
    """Each has its own state on the clients."""
    method, start = METHODS["scaffold"], ArrayRecord(net().state_dict())

    def main(grid):
        one, other = (strategy_of(method, fraction_evaluate=0.0) for _ in range(2))
        first = one.start(grid, start, num_rounds=2)
        other.start(grid, start, num_rounds=1)
        yield one.start(grid, first.arrays, num_rounds=1)

    (result,) = in_turn(method, main)
    assert torch.equal(params(result), ours(method).params)


def test_a_strategy_begins_anew_with_another_model():
    method, start = METHODS["vrl_sgd"], ArrayRecord(net().state_dict())

    def main(grid):
        strategy = strategy_of(method, fraction_evaluate=0.0)
        for _ in range(2):
            yield strategy.start(grid, start, num_rounds=3)

    for result in in_turn(method, main):
        assert torch.equal(params(result), ours(method).params)


def test_the_reason_of_a_client_is_in_the_error():
    def with_adam(model, x, y):
        return plain_loop(model, x, y, torch.optim.Adam)

    with pytest.raises(RuntimeError, match=r"client \d: .*Adam does not take plain SGD steps"):
        app(METHODS["vrl_sgd"], loop=with_adam)
    with pytest.raises(ValueError, match=r"write strategies.vrl_sgd\(\)"):
        strategy_of(strategies.vrl_sgd)


@pytest.mark.parametrize("pair", ["0.bias=9.bias", "0.bias=0.weight", "0.bias"])
def test_a_client_with_wrong_names_is_left_out(pair, caplog):
    changed = []

    def carry(message):
        if "fedlocal" in message.content and not changed:
            changed.append(message.content["fedlocal"])
            changed[0]["tied"] = [pair]
        return (message,)

    assert params(app(METHODS["local_sgd"], rounds=1, carry=carry)).isfinite().all()
    assert changed and "is left out" in caplog.text


def unused_layer(zero_grad):
    """A loop whose first step uses every layer, and the others all but one."""

    def loop(model, x, y):
        optimiser = sgd_of(model, weight_decay=0.1)
        for step in range(H):
            optimiser.zero_grad(**zero_grad)
            hidden = model[:2](x)
            out = model[2](hidden if step == 0 else hidden.detach())
            cross_entropy(out, y).backward()
            optimiser.step()
        return 0.0

    return loop


@pytest.mark.parametrize("name", ["vrl_sgd", "scaffold"])
def test_a_layer_without_a_gradient_is_never_moved_unseen(name):
    """None means that an optimiser leaves a layer alone, which a correction would not."""
    with pytest.raises(RuntimeError, match=r"0\.weight has no gradient in this step"):
        app(METHODS[name], loop=unused_layer({}), rounds=2)
    app(METHODS[name], loop=unused_layer({"set_to_none": False}), rounds=2)


def test_a_layer_that_is_frozen_within_a_round_is_refused():
    """Its gradient may still be a tensor of zeros."""

    def frozen(model, x, y):
        optimiser = sgd_of(model)
        for step in range(H):
            model[0].requires_grad_(step < 2)
            optimiser.zero_grad(set_to_none=False)
            cross_entropy(model(x), y).backward()
            optimiser.step()
        return 0.0

    with pytest.raises(RuntimeError, match="or is frozen, and DriftCorrection"):
        app(METHODS["vrl_sgd"], loop=frozen, rounds=2)


def test_sparse_gradients_are_refused():
    def sparse(model, x, y):
        optimiser = sgd_of(model)
        cross_entropy(model(x), y).backward()
        model[0].weight.grad = model[0].weight.grad.to_sparse()
        optimiser.step()
        return 0.0

    with pytest.raises(RuntimeError, match=r"the gradient of 0\.weight is sparse"):
        app(METHODS["vrl_sgd"], loop=sparse)


@pytest.mark.parametrize(
    ("name", "words"),
    [("vrl_sgd", "other layers than in the client's last round"), ("local_sgd", "other layers")],
)
def test_layers_that_are_frozen_later_are_refused(name, words, monkeypatch):
    """The model is made once by the server, and twice a round by each client."""
    made = []

    def frozen_later(norm=False, make=net):
        made.append(make())
        made[-1][0].requires_grad_(len(made) <= 1 + 2 * K)
        return made[-1]

    replace_net(monkeypatch, frozen_later)
    with pytest.raises(RuntimeError, match=words):
        app(METHODS[name])


def test_weight_decay_leaves_a_layer_without_a_gradient_alone():
    """It is never used here, so that plain local SGD and a drift correction agree on it."""

    def loop(model, x, y):
        optimiser = sgd_of(model, weight_decay=0.1)
        for _ in range(H):
            optimiser.zero_grad()
            model[0](x).square().mean().backward()
            optimiser.step()
        return 0.0

    start = dict(net().named_parameters())
    for name in ("local_sgd", "vrl_sgd", "fedprox"):
        tensors = app(METHODS[name], loop=loop).arrays.to_torch_state_dict()
        assert torch.equal(tensors["2.weight"], start["2.weight"])
        assert not torch.equal(tensors["0.weight"], start["0.weight"])


def test_a_round_without_a_reply_leaves_no_state():
    """A loop may try another step size and discard the result."""
    method, client, server, results = METHODS["vrl_sgd"], ClientApp(), ServerApp(), []

    @client.train()
    def train(message, context):
        (x, y), model, other = data()[context.node_config["partition-id"]], net(), net()
        with local_round(method, model, message, context) as local:
            plain_loop(model, x, y)
        with local_round(method, other, message, context):
            plain_loop(other, x, y, steps=2)
        return local.reply(len(x))

    @server.main()
    def main(grid, context):
        strategy = strategy_of(method, fraction_evaluate=0.0)
        results.append(strategy.start(grid, ArrayRecord(net().state_dict()), num_rounds=3))

    run_in_process(server, client, K)
    assert torch.equal(params(results[0]), ours(method).params)


@pytest.mark.parametrize("name", ["vrl_sgd", "scaffold"])
def test_updates_that_are_clipped_on_the_server_do_not_suit_a_correction(name):
    """The clients' states belong to the updates that they sent."""

    def clipped(strategy):
        return DifferentialPrivacyServerSideFixedClipping(strategy, 0.0, 0.05, K)

    with pytest.raises(RuntimeError, match="parameters were changed after local_round"):
        app(METHODS[name], wrap=clipped)
    app(METHODS["local_sgd"], wrap=clipped)


def test_hooks_of_an_optimiser_come_before_the_correction():
    """They may clip gradients and set the step size, as the loop may."""

    def clip(model):
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)

    def in_a_hook(model, x, y):
        optimiser = sgd_of(model, lr=9.0)

        def before(optimiser, args, kwargs):
            clip(model)
            optimiser.param_groups[0]["lr"] = LR

        optimiser.register_step_pre_hook(before)
        return steps(model, x, y, optimiser)

    def in_the_loop(model, x, y):
        optimiser = sgd_of(model)
        for _ in range(H):
            optimiser.zero_grad()
            cross_entropy(model(x), y).backward()
            clip(model)
            optimiser.step()
        return 0.0

    method = METHODS["vrl_sgd"]
    results = [params(app(method, loop=loop)) for loop in (in_a_hook, in_the_loop)]
    assert torch.equal(*results)


def test_a_hook_that_changes_parameters_after_a_step_is_refused():
    def clamped(model, x, y):
        optimiser = sgd_of(model)
        optimiser.register_step_post_hook(lambda *_: model[0].weight.data.clamp_(-0.1, 0.1))
        return steps(model, x, y, optimiser)

    with pytest.raises(RuntimeError, match="a hook that runs after each step"):
        app(METHODS["vrl_sgd"], loop=clamped)


def test_buffers_that_are_not_saved_stay_on_the_client(monkeypatch):
    def with_positions(made=net):
        model = made()
        model.register_buffer("positions", torch.arange(3), persistent=False)
        return model

    expected = params(app(METHODS["double_compression"]))
    replace_net(monkeypatch, lambda norm=False: with_positions())
    assert torch.equal(params(app(METHODS["double_compression"])), expected)


@pytest.mark.parametrize("name", ["scaffold", "fednova", "vrl_sgd", "slowmo"])
def test_steps_of_size_zero_change_nothing(name):
    """A warm-up may begin with them."""

    def idle(model, x, y):
        return steps(model, x, y, sgd_of(model, lr=0.0))

    assert torch.equal(params(app(METHODS[name], loop=idle)), params_of(net()))


def pruned(model, x, y):
    loss = plain_loop(model, x, y, steps=1)
    l1_unstructured(model[0], "weight", 0.5)
    return loss + plain_loop(model, x, y, steps=1)


def test_layers_that_are_replaced_within_a_round_are_named():
    with pytest.raises(RuntimeError, match=r"0\.weight was a parameter of the model at the start"):
        app(METHODS["local_sgd"], loop=pruned)


def test_metrics_are_those_that_most_clients_report():
    """One more on a single client changes no mean."""

    def carry(message):
        metrics = message.content.metric_records.get("metrics") if message.has_content() else None
        if metrics and "loss" in metrics and metrics["num-examples"] == 8:
            metrics["extra"] = 7.0
        return (message,)

    found, plain = (
        app(METHODS["local_sgd"], rounds=1, carry=one).train_metrics_clientapp[1]
        for one in (carry, faultless)
    )
    assert dict(found) == dict(plain)
