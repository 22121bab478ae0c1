"""The rules least_rows, require, preparation and fixed_weights, and the refusal of signs."""

import re
from functools import partial

import pytest

from fedlocal.flower.deploy.allow.admission import Bundle
from fedlocal.flower.deploy.allow.rules import build_bundle, load_site_allowlist
from fedlocal.flower.protocol.records import compute_checksum
from fedlocal.flower.protocol.transport import NodesMissing
from fedlocal.settings.errors import ConfigError
from tests.support.flower.ruled_lab import PRIVATE, write_budget
from tests.support.flower.traffic import SECURE, site_of

SCORED = "evaluate.clients=true evaluate.client_fraction"
METHOD = 'least_rows = 5\nsettings = ["strategy=fedlocal.Method"]'
REQUIRED = 'require = ["strategy=fedavg", "H >= 2", "lr=1e-1", "model.hidden=[3]"]'
slow = partial(pytest.param, marks=pytest.mark.slow)


def check_run(lab, settings, reason):
    """Assert that all sites answer a round, or that west refuses it and sends no numbers."""
    lab.folder, lab.messages = lab.folder.with_name(f"{lab.folder.name}+"), []
    if not reason:
        lab.run(f"rounds=1 {settings}")
        assert lab.answered() == [len(lab.names)]
        return
    with pytest.raises((ConfigError, NodesMissing), match=re.escape(reason)):
        lab.run(f"rounds=1 {settings}")
    last = [one for one in lab.list_replies() if site_of(lab, one) == "west"][-1]
    assert "refused" in last.content and reason in (lab.home / "west/audit.jsonl").read_text()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("rules", "settings", "reason"),
    [
        (
            "least_rows = 5",
            f"{SCORED}=0.25 H=1 batch_size=5 scoring.task=binary scoring.ignore_index=-1",
            "",
        ),
        (
            f'least_rows = 5\npreparation = "public.json"\n{REQUIRED}',
            "loss=cross_entropy loss.class_weights=[1,9]",
            "",
        ),
        ('least_rows = 21\nrequire = ["privacy.noise>=2"]', PRIVATE, ""),
        slow("least_rows = 5", f"{SCORED}=0.25", ""),
        ("least_rows = 5", f"{SCORED}=0.2", "needs 5 rows, and its held-out set has fewer"),
        slow("least_rows = 5", "H=1 batch_size=5", ""),
        ("least_rows = 5", "H=2 batch_size=2", "the loss of this round has fewer"),
        ("least_rows = 21", f"H=9 {SECURE}", "the loss of this round has fewer"),
        slow("least_rows = 21", PRIVATE, ""),
        ("least_rows = 5", "loss=cross_entropy loss.ignore_index=0", "omit loss.ignore_index"),
        ("least_rows = 5", "scoring.ignore_index=0", "omit scoring.ignore_index"),
        slow("least_rows = 5", "scoring.task=binary scoring.ignore_index=-1", ""),
        ("least_rows = 5", "loss=cross_entropy loss.class_weights=[1e-9,1]", "a factor of 100"),
        slow("least_rows = 5", "loss=cross_entropy loss.class_weights=[1,9]", ""),
        (METHOD, "strategy=fedlocal.Method", ""),
        (METHOD, "strategy=fedlocal.Method batch_order=replacement", "use batch_order=epoch"),
        ("least_rows = 18", "H=1 batch_size=18 batch_order=replacement", "this round has fewer"),
        (METHOD, "strategy=fedlocal.Method batch_size=4", "a batch of this method has fewer"),
        (METHOD, f"strategy=fedlocal.Method {SCORED}=0.1", "its held-out set has fewer"),
        slow(REQUIRED, "", ""),
        ('require = ["strategy=scaffold"]', "", "and the run has strategy=fedavg"),
        ('require = ["lr<=0.01"]', "", "needs lr<=0.01, and the run has lr=0.1"),
        ('require = ["lr<=0.1"]', "strategy.lr=5", "and the run has lr=5"),
        ('require = ["H>=2"]', "strategy.period=1", "and the run has H=1"),
        ('require = ["batch_size<=16"]', "batch_size=0", "and the run has batch_size=0"),
        ('require = ["batch_size>=8"]', "batch_size=[2,4,8]", ""),
        ('require = ["batch_size>=8"]', "batch_size=[4,16]", "and the run has batch_size=4"),
        ('require = ["batch_size=8"]', "batch_size=[4,4,4]", "and the run has batch_size=4"),
        ("least_rows = 5", "H=1 batch_size=[2,2,5]", ""),
        ("least_rows = 5", "H=1 batch_size=[8,8,4]", "the loss of this round has fewer"),
        (METHOD, "strategy=fedlocal.Method batch_size=[8,8,4]", "a batch of this method has fewer"),
        ('require = ["batchsize>=4"]', "", "no value for batchsize"),
        slow('require = ["privacy.noise>=2"]', PRIVATE, ""),
        ('require = ["privacy.noise>=2"]', "privacy=client privacy.noise=3", "privacy.noise=0"),
        ('require = ["privacy.noise>=2"]', "privacy=example privacy.epsilon=1 H=1", ""),
        slow('preparation = "public.json"', "", ""),
        ('preparation = "public.json"', "dataset.indicators=true", "omit dataset.indicators"),
        ('preparation = "absent.json"', "", "allow.preparation cannot be used"),
        ("", f"{SECURE} strategy.weights=examples inner=adam H=1", "would consist of signs"),
        (
            "",
            f"{SECURE} strategy.weights=examples inner=adamw strategy.weight_decay=0.1 H=1",
            "would consist of signs",
        ),
        (
            "",
            f"{SECURE} strategy.weights=examples inner=adam inner.betas=[0,0] H=3",
            "would consist of signs",
        ),
        (
            "",
            f"{SECURE} strategy.weights=examples inner=adam H=9 strategy.period=1",
            "would consist of signs",
        ),
        (
            "",
            f"{SECURE} strategy.weights=examples inner=adam H=1 privacy=example privacy.noise=0",
            "would consist of signs",
        ),
        ("", f"{SECURE} inner=adam H=1 {PRIVATE}", ""),
        ("", f"{SECURE} inner=adam H=1 strategy.weights=uniform", ""),
        ("", f"{SECURE} strategy=local_adam strategy.weights=examples H=1", "consist of signs"),
        ("", f"{SECURE} inner=adam H=2", ""),
        ("", f"{SECURE} H=1", ""),
    ],
)
def test_a_rule_decides_on_a_run(lab, rules, settings, reason):
    # Masks need three sites, and a list has a batch size for each of them.
    if SECURE not in settings and "batch_size=[" not in settings:
        lab.use_only("west")
    for name in lab.names if rules == METHOD else ["west"]:
        lab.set_rules(rules, name)
    check_run(lab, settings, reason)


@pytest.mark.extended
def test_a_pinned_description_is_the_only_preprocessing(lab):
    lab.use_only("west")
    lab.set_rules('preparation = "../columns.json"')
    check_run(lab, f"dataset.preparation={lab.home}/columns.json", "file as dataset.columns")
    lab.data = f"{lab.described} K=1"
    check_run(lab, "", "")
    check_run(lab, "dataset.positive=ill", "omit dataset.positive")


@pytest.mark.extended
def test_a_roster_has_one_weighting(lab):
    lab.set_rules("secure_aggregation = true\nfixed_weights = true")
    check_run(lab, SECURE, "")
    check_run(
        lab, f"{SECURE} strategy=scaffold strategy.weights=uniform", "refuses a second weighting"
    )
    check_run(lab, f"{SECURE} strategy=scaffold dtype=float32", "")


@pytest.mark.extended
def test_masks_do_not_cancel_between_sites_with_different_settings(lab, caplog):
    def carry(message):
        if "terms" in message.content and site_of(lab, message) == "west":
            message.content["pact"]["restart-seed"] = 1
            message.content["pact"]["checksum"] = compute_checksum(message.content["pact"])
        return (message,)

    lab.carry = carry
    with pytest.raises(NodesMissing):
        lab.run(f"{SECURE} runtime.patience_seconds=0")
    assert "the masks do not cancel" in caplog.text


@pytest.mark.extended
def test_another_client_app_cannot_ignore_the_limits(lab, tmp_path):
    lab.use_only("west")
    (app := tmp_path / "app").mkdir()
    (app / "mine.py").write_text("app = None")
    components = '[tool.flwr.app.components]\nserverapp = "mine:app"\nclientapp = "mine:app"'
    (app / "pyproject.toml").write_text(components)
    lab.bundle = Bundle(build_bundle(app))
    lab.set_rules("least_rows = 20")
    check_run(lab, "", "allow.least_rows: only the ClientApp")


@pytest.mark.parametrize(
    ("rules", "message"),
    [
        ("epsilon = 8", "a budget needs three keys"),
        *(
            (write_budget(one), "epsilon must be a number")
            for one in (0, "nan", "inf", '"8"', "true")
        ),
        (write_budget(8) + "scores = true", "remove scores = true"),
        (write_budget(8) + 'settings = ["model.initial_weights"]', "remove model.initial_weights"),
        ("[node-config]\n" + write_budget(8), "epsilon has no effect as a rule"),
        ("[node-config]\nleast_rows = 20", "node-config.least_rows has no effect as a rule"),
        ("least_rows = 2.5", "least_rows must be a whole number"),
        ('require = "H>=2"', "require must be a list"),
        *((f'require = ["{one}"]', "must be a list") for one in ("H>2", "H>=x", "H==2", "H=${K}")),
        ("fixed_weights = true", "needs secure_aggregation"),
    ],
)
def test_invalid_limits_are_named(tmp_path, rules, message):
    (tmp_path / "node.toml").write_text(f"[allow]\napps = []\n{rules}")
    with pytest.raises(ValueError, match=message):
        load_site_allowlist(tmp_path)
