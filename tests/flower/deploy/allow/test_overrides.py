"""The overrides that a node with rules accepts."""

import json
import re
import shlex

import pytest
import yaml

from fedlocal.flower.deploy.allow.overrides import OPTIONS, is_defined_in_app
from fedlocal.flower.deploy.allow.rules import NotAllowed
from fedlocal.flower.server.run_start import inline_preprocessing_file
from fedlocal.settings.known_keys import SHARED_DATASET_KEYS, read_top_level_names
from fedlocal.settings.overrides import format_override_value
from fedlocal.utils.flat_config import flatten
from tests.support.deploy.overrides import (
    check,
)
from tests.support.paths import ROOT

# Groups of which a node accepts at most the option `none`, and the other refused options.
CLOSED = ("attack", "experiment", "tracking")
REFUSED = {
    "availability": "trace",
    "clock": "arrivals fitted trace",
    "dataset": """cifar10 cifar100 csv emnist fashion_mnist femnist flamby_heart heart_disease
        huggingface imagefolder imagenet instructions kmnist leaf libsvm mnist npz shakespeare svhn
        text text_csv tiny_imagenet tiny_shakespeare tokens""",
    "model": "causal_lm",
    "partition": "flwr",
    "runtime": "distributed",
}


def test_every_option_is_classified():
    assert {*OPTIONS} == {*read_top_level_names()[1]}
    for group, accepted in OPTIONS.items():
        found = {file.stem for file in (ROOT / "conf" / group).glob("*.yaml")}
        refused = found - {"none"} if group in CLOSED else {*REFUSED.get(group, "").split()}
        assert {*accepted} == found - refused, "add the option to accepted.toml, or to REFUSED"


@pytest.mark.extended
def test_every_key_and_default_of_an_accepted_option_is_in_accepted_toml():
    options = [(group, name) for group in {*OPTIONS} - {*CLOSED} for name in OPTIONS[group]]
    overrides = {f"dataset.{key}=1" for key in SHARED_DATASET_KEYS}
    for group, name in [("", "config"), *options]:
        text = (ROOT / "conf" / group / f"{name}.yaml").read_text()
        content = yaml.safe_load(text)
        for entry in content.pop("defaults", []):
            for other, option in entry.items() if isinstance(entry, dict) else ():
                overrides.add(
                    f"{other.split('/')[-1].split('@')[0]}={format_override_value(option)}"
                )
        prefix = f"{group}." if group and "@package _global_" not in text else ""
        for key, value in flatten(content, prefix).items():
            if not key.startswith("hydra.") and not key.endswith("_"):
                is_open = "${" in str(value) or value == "???"
                overrides.add(f"++{key}={format_override_value(1 if is_open else value)}")
    check(shlex.join(overrides))


def test_the_commands_of_the_manual_pass():
    manual = (ROOT / "docs/deploy/deployment.md").read_text()
    commands = re.findall(r"\$ +fedlocal-deploy run (.*)", manual)
    assert len(commands) >= 3
    for command in commands:
        check(shlex.join(word for word in shlex.split(command) if "=" in word))


def test_an_inlined_preparation_passes(tmp_path):
    columns = {"it's ${cost}": [0, 1], "_target_": ["a\\b", 'c"'], "é": [0, 1]}
    (file := tmp_path / "public.json").write_text(json.dumps({"columns": columns}))
    check(inline_preprocessing_file(f"dataset=on_nodes dataset.preparation={file}"))


@pytest.mark.parametrize(
    "line",
    [
        "",
        "dataset.test=/srv/test.csv dataset=on_nodes dataset.missing={age:[-1]}",
        "metrics=[auroc,top_k] metrics.top_k.k=2 privacy=example name=2026_12",
        "strategy=sgp strategy.graph=erdos_renyi:0.5:0:directed",
        "strategy.graph=[[0.5,0.5],[0.5,0.5]]",
        "++K=3 ++partition._target_=partitions.dirichlet",
        "model=own model._target_=mine.Net +callbacks.a._target_=mine.sharp",
        "model=cnn model._target_=mine.Net ++model.padding=0 ~model.padding",
    ],
)
def test_accepted(line):
    check(line)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("reason", "line"),
    [
        (reason, line)
        for reason, lines in {
            "key that is not accepted": [
                "hydra.searchpath=[pkg://x]",
                "+per_strategy.fedavg.spill=x",
                "++strategy._args_=[1]",
                "model._partial_=false",
                "dataset.path=x",
            ],
            "KEY=VALUE": [
                "hydra/launcher=joblib",
                "+tracking@callbacks.a=wandb",
                "~dataset.own",
                "model._target_=mine.Net ~model",
                "model._target_=mine.Net ~privacy.noise",
                "++partition._target_=partitions.dirichlet ~partition.alpha",
                "strategy[_target_]=x.y",
                "name='a\nb'",
            ],
            "give a literal": [
                "name=${oc.env:HOME}",
                r"name=$\{K\}",
                r"model.frozen=[a,$\{K\}]",
                "lr={_target_:x.y}",
                "dataset.units=[{a:{_target_:x.y}}]",
                "K=1,2",
                "K=range(1,3)",
            ],
            "cannot be parsed": ["K=[", "K=" + "[" * 2000],
            "not an accepted option": [
                "tracking=wandb",
                "experiment=gossip",
                "dataset=femnist",
                "model=../tracking/wandb",
                "metrics=[auroc,../tracking/wandb]",
                "model={pretrained:true}",
            ],
            "mapping": ["clock.law={path:x}"],
            "file or a download": [
                "spill=0",
                "model.pretrained=true",
                "model.initial_weights=x",
                "model.name=hf-hub:a/b",
                "strategy.graph=train.csv",
                "strategy.graph=a:b.csv",
                "dataset=on_nodes dataset.own=x",
                "dataset=on_nodes dataset.own=???",
                "dataset=on_nodes dataset=own ++dataset.test=x",
                "dataset.preparation='{}' dataset.preparation=x",
            ],
            "the app defines": [
                "strategy._target_=os.getcwd",
                "strategy._target_=mine.os.getcwd",
                "strategy._target_=mine.getcwd",
                "strategy._target_=mine.Net.mro",
                "dataset._target_=fedlocal.data.csv",
                "partition._target_=partitions.storage.save_npz",
            ],
            "component": ["+hydra.callbacks.a._target_=mine.Net"],
        }.items()
        for line in lines
    ],
    ids=lambda text: text[:40],
)
def test_refused(reason, line):
    with pytest.raises(NotAllowed, match=rf"(?s)rule allow\.settings: .*{reason}"):
        check(shlex.join(line.split(" ")))


@pytest.mark.extended
def test_a_site_accepts_further_keys_and_values():
    further = "loss.gamma", "dataset=mnist", "dataset.root=/srv/mnist", "tracking"
    check("+loss.gamma=2 dataset=mnist dataset.root=/srv/mnist", *further)
    for line in ("loss.gamma=${K}", "loss.gamma={_target_:x}", "dataset.root=x", "tracking=wandb"):
        with pytest.raises(NotAllowed):
            check(line, *further)


@pytest.mark.parametrize(
    ("target", "files", "expected"),
    [
        ("lab.net.f", {"lab/net.py": b"def f(): ..."}, True),
        (
            "lab.net.f",
            {"lab/net.py": b"def f(): ...", "lab/__init__.py": b"import a as net"},
            False,
        ),
        ("lab.f", {"lab.py": b"def f(): ...", "lab/__init__.py": b"from a import f"}, False),
        ("lab.f", {"lab.py": b"from a import *\ndef f(): ...\ndef g(): f = 1"}, True),
        ("lab.f", {"lab.py": b"def f(): ...\nfrom a import *"}, False),
        ("lab.f", {"lab.py": b"def f(): ...\nif True: f = print"}, False),
        ("lab._f", {"lab.py": b"def _f(): ..."}, False),
        ("os.getcwd", {"os.py": b"def getcwd(): ..."}, False),
        ("ray.util.f", {"ray/util.py": b"def f(): ..."}, False),
    ],
)
def test_a_target_is_the_apps_own_definition(target, files, expected):
    assert is_defined_in_app(target, files) == expected


@pytest.mark.parametrize("group", ["model", "dataset", "uplink", "rate", "strategy", "attack"])
def test_a_dotted_option_is_checked_like_a_target(group):
    check(f"{group}=mine.Net")
    check(f"{group}=other.Net", f"{group}=other.Net")
    for target in ("os.system", "mine.getcwd", "mine.os.getcwd", "[mine.Net,os.system]"):
        for key in (group, f"+per_strategy.fedavg.{group}"):
            with pytest.raises(NotAllowed, match="not a function or class that this module"):
                check(f"{key}={target}", key.lstrip("+"))
