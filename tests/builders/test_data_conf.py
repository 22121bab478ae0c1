"""Every conf/dataset and conf/model file composes, and its keys are its function's arguments."""

import inspect
import shutil

import pytest
from hydra import compose, initialize_config_dir
from hydra.core.global_hydra import GlobalHydra
from hydra.utils import get_method, instantiate
from omegaconf import OmegaConf
from omegaconf.errors import MissingMandatoryValue

from fedlocal.settings.hydra_state import register_resolvers
from tests.support.paths import ROOT

CONF = ROOT / "conf"
DATASETS = sorted(path.stem for path in (CONF / "dataset").glob("*.yaml"))
# A user's own has another target.
MODELS = sorted(path.stem for path in (CONF / "model").glob("*.yaml"))
SHORT_NAMES = {
    **dict.fromkeys(("resnet18", "resnet50", "vgg11", "mobilenet_v2"), "torchvision"),
    "vit_tiny": "timm",
}
PRIMARY = """\
defaults:
  - _self_
  - partition: iid
  - model: mlp
  - dataset: digits
K: 4
seed: 3
"""


@pytest.fixture(scope="module")
def conf_folder(tmp_path_factory):
    """The two groups under a primary config of our own: the real one belongs to another layer."""
    folder = tmp_path_factory.mktemp("conf")
    for group in ("dataset", "model"):
        shutil.copytree(CONF / group, folder / group)
    (folder / "partition").mkdir()
    for name in ("iid", "natural", "dirichlet"):
        (folder / f"partition/{name}.yaml").write_text(f"name: {name}\n")
    (folder / "primary.yaml").write_text(PRIMARY)
    return folder


@pytest.fixture
def composed(conf_folder):
    register_resolvers()
    with initialize_config_dir(str(conf_folder), version_base=None):
        yield lambda *overrides: compose("primary", overrides=list(overrides))
    GlobalHydra.instance().clear()


@pytest.mark.extended
@pytest.mark.parametrize("name", sorted(set(DATASETS) - {"own"}))
def test_dataset_keys_are_the_arguments(composed, name):
    node = composed(f"dataset={name}").dataset
    assert node._target_ == f"fedlocal.data.{name}"
    arguments = {**inspect.signature(get_method(node._target_)).parameters}
    # A run that goes on hands it in.
    arguments.pop("stored", None)
    arguments.pop("test_rows", None)
    # The server and the nodes pass these to `on_nodes`; they are no settings of a run.
    arguments.pop("has_images", None)
    arguments.pop("own_options", None)
    # These are optional keys of every dataset.
    arguments = {key: one for key, one in arguments.items() if key not in ("stream", "workers")}
    assert set(node) - {"_target_"} == set(arguments)
    for key, parameter in arguments.items():
        if OmegaConf.is_missing(node, key):
            assert parameter.default is inspect.Parameter.empty
        elif not OmegaConf.is_interpolation(node, key):
            assert node[key] == parameter.default


@pytest.mark.extended
@pytest.mark.parametrize("name", sorted(set(MODELS) - {"own"}))
def test_model_keys_are_the_arguments(composed, name):
    node = composed(f"model={name}").model
    function = SHORT_NAMES.get(name, name)
    assert (node._target_, node._partial_) == (f"fedlocal.models.{function}", True)
    arguments = set(inspect.signature(get_method(node._target_)).parameters)
    # The run gives the shapes and the scaling, and l2 is its own.
    given = {"input_shape", "num_outputs", "num_tokens", "l2", "scaling"}
    assert set(node) - {"_target_", "_partial_"} == arguments - given
    if function in ("causal_lm", "timm", "torchvision"):
        return  # the libraries' networks have tests of their own
    example = ((9,), 10, 30) if "num_tokens" in arguments else ((1, 32, 32), 10)
    assert sum(p.numel() for p in instantiate(node)(*example).parameters()) > 0


@pytest.mark.extended
def test_natural_clients_choose_their_partition(composed):
    assert composed().partition.name == "iid"
    config = composed("dataset=synthetic", "seed=9")
    assert config.partition.name == "natural"
    assert config.model._target_ == "fedlocal.models.mlp"
    assert (config.dataset.num_clients, config.dataset.seed) == (4, 9)
    for name, model in (("text", "char_gru"), ("heart_disease", "logistic")):
        config = composed(f"dataset={name}")
        assert config.partition.name == "natural"
        assert config.model._target_ == f"fedlocal.models.{model}"
    assert composed("dataset=text_csv").model._target_ == "fedlocal.models.text_cnn"
    config = composed("dataset=quadratic")
    assert (config.partition.name, config.model._target_) == ("natural", "fedlocal.models.linear")
    assert config.model.bias is False


@pytest.mark.parametrize(("dataset", "bias"), [("quadratic", False), ("npz", True), ("csv", True)])
def test_a_linear_model_has_an_intercept_unless_the_optimum_is_known(composed, dataset, bias):
    assert composed(f"dataset={dataset}", "model=linear").model.bias is bias


def test_the_command_line_has_the_last_word(composed):
    config = composed("dataset=quadratic", "partition=dirichlet", "model=mlp")
    assert (config.partition.name, config.model._target_) == ("dirichlet", "fedlocal.models.mlp")


def test_quadratic_from_conf(composed):
    data = instantiate(composed("dataset=quadratic", "K=3", "dataset.dim=5").dataset)
    assert set(data.client_ids) == {0, 1, 2}
    assert data.input_shape == (5,)


def test_mandatory_root(composed):
    with pytest.raises(MissingMandatoryValue, match=r"dataset\.root"):
        _ = composed("dataset=mnist").dataset.root
