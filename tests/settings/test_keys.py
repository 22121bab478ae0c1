"""Keys that nothing reads are named or refused, keys that the run fills in itself are refused."""

import pytest

from fedlocal.builders.run import build
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from partitions.storage import digest
from tests.support.conf_groups import GROUPS

SMALL = "dataset=quadratic K=4 H=2 rounds=2"


def refused(line: str) -> str:
    with pytest.raises(ConfigError) as caught:
        build(compose(f"{SMALL} {line}").cfg)
    return str(caught.value)


EXACT = {
    "loss.delta=2": "no option of loss is chosen, so it has no keys; choose one: loss=...",
    "+loss.delta=2": "loss.delta is set, but no option of loss is chosen; choose one with loss=...",
    "+period.at=2": "period.at is set, but no option of period is chosen; choose one with"
    " period=...; to turn off a recipe's period, write period=constant, not ~period",
    "+experiment.x=2": "experiment.x is set, but nothing reads it; an experiment file must begin"
    ' with the line "# @package _global_"',
    "+evaluate.foo=1": (
        "evaluate has no setting foo; it takes every, train_examples, batch_size, clients,"
        " client_fraction, client_limit, fine_tune_steps, strict"
    ),
    "+goal.targt=1": (
        "goal has no setting targt (did you mean target?); it takes metric, target, stop,"
        " patience, min_change, mode"
    ),
    "+checkpoint.foo=1": "checkpoint has no setting foo; it takes every, keep, strict, best, mode",
    "checkpoint.every=null": "checkpoint.every must be a whole number, got None",
    "+extensions=[png]": (
        "extensions must have named entries, as in +extensions.NAME._target_=mine.Name"
    ),
    "+tracking.foo=1": "tracking has no setting foo; it takes none",
    "+lr.foo=1": "lr must be a number, got {'foo': 1}",
    "dtype=[1]": "dtype must be text, got [1]",
    "partition.seed=abc": "partition.seed must be a whole number, got 'abc'",
    "partition.seed=-1": "partition.seed must be a whole number >= 0 or null (None), got -1",
    "partition=redundant partition@partition.base=iid partition.base.seed=3": (
        "partition.base.seed=3 would do nothing: a base partition uses the seed of the partition"
        " that wraps it; set partition.seed=3"
    ),
    "period=constant strategy.period=3": (
        "strategy.period=3 would do nothing, because period= takes precedence; leave one of the"
        " two out"
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("line", EXACT)
def test_a_key_that_nothing_reads(line):
    assert refused(line) == EXACT[line]


@pytest.mark.extended
@pytest.mark.parametrize("group", [group for group in GROUPS if group != "experiment"])
def test_no_group_takes_an_unknown_key(group):
    option = {"period": "period=constant ", "rate": "rate=constant ", "loss": "loss=mse "}
    assert "foo" in refused(f"{option.get(group, '')}+{group}.foo=1")


@pytest.mark.parametrize(
    "line, place",
    [
        ("uplink=topk +uplink.ratio=0.1", "uplink.compressor.ratio"),
        ("uplink=topk ratio=0.1", "uplink.compressor.ratio"),
        ("momentum=0.9", "strategy.momentum"),
        ("patience=3", "goal.patience"),
        ("privcy=client", "privacy"),
        ("uplink=topk downlink=topk ratio=0.1", "uplink.compressor.ratio or downlink.compressor"),
    ],
)
def test_a_key_in_the_wrong_place_is_shown_the_right_one(line, place):
    assert f"(did you mean {place}" in refused(line)


@pytest.mark.parametrize(
    "given",
    [
        "+model.input_shape=[3]",
        "+partition.labels=[3]",
        "+partition.num_clients=3",
        "loss=mse +loss.output=1",
    ],
)
def test_what_the_run_passes_cannot_be_given(given):
    assert given.partition(".")[0].split("+")[1] in refused(f"dataset=digits {given}")


def test_a_key_of_the_top_level_that_something_reads():
    job = build(compose(f"{SMALL} +base=0.02 'lr=${{base}}'").cfg)
    assert job.simulation.strategy.inner.lr == 0.02


def test_a_key_that_only_the_name_of_the_folder_reads(cli, here):
    given = (*SMALL.split(), "+tag=a", "hydra.run.dir=runs/${tag}")
    assert cli(*given).code == 0
    assert (here / "runs/a/summary.json").exists()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("given", "said"),
    [
        ("+note=baseline", "nothing reads the key note"),
        ("+see=1", "nothing reads the key see"),
        ("+alpha=1", "nothing reads the key alpha (did you mean partition.alpha?)"),
        ("steps=9 stop_at_steps=false", "rounds=2 takes precedence over steps=9"),
    ],
)
def test_what_has_no_effect_is_said_and_runs(given, said, caplog):
    job = build(compose(f"dataset=digits K=4 H=2 rounds=2 {given}").cfg)
    assert job.simulation.rounds == 2
    assert said in caplog.text


def split(line: str) -> str:
    return digest(build(compose(f"dataset=digits K=4 {line}").cfg).partition)


@pytest.mark.extended
@pytest.mark.parametrize("scheme", ["dirichlet", "redundant partition@partition.base=dirichlet"])
def test_the_seed_of_the_split(scheme):
    one = split(f"partition={scheme} seed=7")
    assert split(f"partition={scheme} seed=0 partition.seed=7") == one
    assert split(f"partition={scheme} seed=3 partition.seed=7") == one
    assert split(f"partition={scheme} seed=3") != one


@pytest.mark.extended
def test_the_seed_of_the_split_leaves_the_training_its_own():
    jobs = [
        build(compose(f"dataset=synthetic partition=dirichlet partition.seed=7 seed={seed}").cfg)
        for seed in (0, 1)
    ]
    assert [job.simulation.seed for job in jobs] == [0, 1]
    assert not jobs[0].simulation.start.equal(jobs[1].simulation.start)


def test_a_link_that_the_strategy_would_leave_aside(monkeypatch):
    from fedlocal.builders import components
    from fedlocal.slots.compress import TopK

    cfg = compose(f"{SMALL} strategy=minibatch_sgd uplink=topk").cfg
    make = components.instantiate_group

    def with_link(name, *args, **kwargs):
        made = make(name, *args, **kwargs)
        if name != "strategy":
            return made
        return lambda **given: components.replace(made(**given), uplink=TopK(0.5))

    monkeypatch.setattr(components, "instantiate_group", with_link)
    with pytest.raises(ValueError) as caught:
        components.build_configured_strategy(cfg)
    assert str(caught.value) == (
        "strategies.minibatch_sgd has its own uplink, so uplink= would do nothing; leave uplink="
        " out"
    )


def test_an_option_in_a_yml_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "conf/strategy").mkdir(parents=True)
    (tmp_path / "conf/strategy/ours.yml").touch()
    with pytest.raises(
        ConfigError, match=r"no strategy=ours; the name of conf[/\\].*yml must end in"
    ):
        compose("strategy=ours")


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("strategy=krum", "(did you mean mixing=krum?)"),
        ("model=MNIST", "(did you mean dataset=mnist?)"),
        ("strategy=qsgd", "(did you mean uplink=qsgd or downlink=qsgd"),
        ("uplink=none", "there is no uplink=none; one of"),
    ],
)
def test_an_option_of_another_group_is_suggested(line, words):
    with pytest.raises(ConfigError) as caught:
        compose(line)
    assert words in str(caught.value)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("removal", "start"), [("~rate", "rate.factor is"), ("~rate ~rate.factor", "no")]
)
def test_removing_the_schedule_of_a_recipe_names_a_remedy_that_works(removal, start):
    recipe = "experiment=fl_simulator_cifar10 dataset=digits model=logistic K=4 augment=none"
    with pytest.raises(ConfigError, match=f"^{start} .*write rate=constant, not ~rate$"):
        build(compose(f"{recipe} {removal}").cfg)
    build(cfg := compose(f"{recipe} rate=constant").cfg)
    assert "factor" not in cfg.rate
