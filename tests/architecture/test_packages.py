"""Who may import whom, read from the source."""

import ast
from collections import Counter
from collections.abc import Iterable
from functools import cache
from pathlib import Path

import networkx
import pytest

from fedlocal.utils.files import run_layout
from tests.architecture.sources import list_nodes, parse_file
from tests.support.paths import ROOT
from tests.support.strategies_in_conf import ALIASES

FILES = {
    path.relative_to(ROOT).as_posix(): path
    for package in ("fedlocal", "strategies", "partitions")
    for path in (ROOT / package).rglob("*.py")
}

# A room imports itself and those of the lines above.
ROOMS = (
    {"utils", "vectors"},
    {"migrations"},
    {"slots", "data"},
    {"objective"},
    {"models"},
    {"rounds"},
    {"methods", "user_loop"},
    {"runtime"},
    {"runs"},
    {"api"},
    {"settings"},
    {"builders"},
    {"report"},
    {"prediction", "tracking"},
    {"jobs"},
    {"cli", "flower"},
)

# The same for the folders and the top-level modules of fedlocal/flower.
FLOWER_ROOMS = (
    {"host"},
    {"protocol"},
    {"limits", "secure"},
    {"engine"},
    {"node", "server"},
    {"client_app", "server_app", "fedlocal_strategy"},
    {"shared", "user_app"},
    {"deploy"},
)

# Services that a run may be told to, and what brings one along.
SERVICES = {"wandb", "tensorboard", "mlflow"}
BRINGS = {"torch.utils.tensorboard": "tensorboard"}
# The result of every scheme, and what is counted and kept of it.
PARTITIONS = {
    "partitions.Partition",
    "partitions.partition.get_redundancy",
    "partitions.partition.set_redundancy",
    "partitions.statistics.credit",
    "partitions.statistics.label_histogram",
    "partitions.statistics.multiplicity",
    "partitions.storage.digest",
    "partitions.storage.load_npz",
    "partitions.storage.save_npz",
}
HYDRA = (
    "fedlocal/builders/run.py",
    "fedlocal/cli/failures.py",
    "fedlocal/cli/hydra_job.py",
    "fedlocal/cli/main.py",
    "fedlocal/cli/sweeps/launch.py",
    "fedlocal/cli/sweeps/sweep.py",
    "fedlocal/cli/sweeps/sweepers.py",
    "fedlocal/cli/sweeps/tuning.py",
    "fedlocal/cli/sweeps/values.py",
    "fedlocal/flower/deploy/allow/overrides.py",
    "fedlocal/report/sweep.py",
    "fedlocal/settings/compose.py",
    "fedlocal/settings/composer.py",
    "fedlocal/settings/errors.py",
    "fedlocal/settings/hydra_state.py",
    "fedlocal/settings/merging.py",
    "fedlocal/settings/option_files.py",
    "fedlocal/settings/overrides.py",
    "fedlocal/settings/search.py",
    "fedlocal/settings/targets.py",
    "fedlocal/settings/unused_settings.py",
)


@cache
def imported(path: Path) -> set[str]:
    """Modules and names that a file imports, also in functions and for type checkers."""
    return names_in(list_nodes(path))


def names_in(nodes: Iterable[ast.AST]) -> set[str]:
    names = set[str]()
    for node in nodes:
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            names |= {f"{node.module}.{alias.name}" for alias in node.names}
    return names


def roots_of(names: set[str]) -> set[str]:
    return {BRINGS.get(name, name).split(".")[0] for name in names}


@pytest.mark.extended
def test_direction_between_packages():
    for file, path in FILES.items():
        found = roots_of(imported(path))
        # Hydra's _target_ is the only link to algorithms and schemes.
        forbidden = {
            "fedlocal": {"strategies", "conf"},
            "partitions": {"torch", "fedlocal", "strategies", "hydra", "omegaconf"},
            "strategies": {"partitions", "hydra", "omegaconf", "flwr", *SERVICES},
        }[file.split("/")[0]]
        assert not found & forbidden, file
        if file.startswith("fedlocal/"):
            used = {name for name in imported(path) if name.startswith("partitions.")}
            assert used <= PARTITIONS, file


@pytest.mark.extended
def test_heavy_libraries_stay_in_their_rooms():
    for file, path in FILES.items():
        found = roots_of(imported(path))
        assert "flwr" not in found or file.startswith("fedlocal/flower/"), file
        assert not found & SERVICES or file.startswith("fedlocal/tracking/"), file
        # Only in functions: not everybody has them, and nobody waits for what he does not use.
        assert not roots_of(names_in(parse_file(path).body)) & SERVICES, file
        assert "hydra" not in found or file in HYDRA, file


@pytest.mark.parametrize(
    ("package", "lines"), [("fedlocal", ROOMS), ("fedlocal.flower", FLOWER_ROOMS)]
)
def test_rooms_import_those_above(package, lines):
    level = {room: line for line, rooms in enumerate(lines) for room in rooms}
    folder = ROOT / package.replace(".", "/")
    assert {path.stem for path in folder.glob("[!_]*") if path.name != "py.typed"} == level.keys()
    for path in folder.rglob("*.py"):
        own = path.relative_to(folder).with_suffix("").parts[0]
        if own.startswith("__"):
            continue
        for name in imported(path):
            if name.startswith(f"{package}.") and name != "fedlocal.HOMES":
                room = name.removeprefix(f"{package}.").split(".")[0]
                # These are the packages beside fedlocal, under names that no user's module hides.
                is_beside = room in ("partitions", "strategies")
                assert is_beside or room == own or level[room] < level[own], f"{path}: {name}"


def test_no_folder_has_more_than_25_files():
    files = (file for file in FILES if file.startswith("fedlocal/"))
    counts = Counter(file.rpartition("/")[0] for file in files)
    assert {folder: count for folder, count in counts.items() if count > 25} == {}


def test_no_two_files_import_each_other_around_a_circle():
    modules = {
        file.removesuffix(".py").replace("/", ".").removesuffix(".__init__"): path
        for file, path in FILES.items()
    }
    graph = networkx.DiGraph(
        (module, found)
        for module, path in modules.items()
        for name in imported(path)
        for found in {name, name.rpartition(".")[0]} & modules.keys()
        if found != module and not (name in modules and found != name)
    )
    assert not list(networkx.simple_cycles(graph))


@pytest.mark.extended
def test_no_algorithm_is_named_outside_its_file():
    names = {path.stem for path in (ROOT / "strategies").glob("[a-z]*.py")}
    for file, path in FILES.items():
        if file.startswith("strategies/"):
            continue
        compared = {
            node.value
            for compare in list_nodes(path)
            if isinstance(compare, ast.Compare)
            for node in ast.walk(compare)
            if isinstance(node, ast.Constant)
        }
        assert not compared & names, file


def test_every_strategy_has_conf_and_test():
    for path in (ROOT / "strategies").glob("[a-z]*.py"):
        assert (ROOT / "conf/strategy" / f"{path.stem}.yaml").exists(), path.stem
        tested = "aliases" if path.stem in ALIASES else path.stem
        assert (ROOT / "tests/strategies" / f"test_{tested}.py").exists(), path.stem
    for path in (ROOT / "partitions").glob("[a-z]*.py"):
        function = f"def {path.stem}("
        if function in path.read_text():
            assert (ROOT / "conf/partition" / f"{path.stem}.yaml").exists(), path.stem


def test_uplink_and_downlink_offer_the_same():
    for path in (ROOT / "conf/uplink").glob("*.yaml"):
        assert (ROOT / "conf/downlink" / path.name).read_text() == path.read_text()


@pytest.mark.extended
def test_one_module_names_the_files_of_a_run():
    layout = FILES["fedlocal/utils/files/run_layout.py"]
    names = {name for key, name in vars(run_layout).items() if key.isupper() and "." in name}
    assert not imported(layout) and "summary.json" in names
    for file, path in FILES.items():
        nodes = list_nodes(path)
        spelled = {node.value for node in nodes if isinstance(node, ast.Constant)} & names
        assert path == layout or not spelled, file
