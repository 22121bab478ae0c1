"""The table of idioms, and what a run must say where it differs from the plain loop.

Every public class in `idioms/` is a row. To add an idiom, write a class in one of these files:

- `layers_*.py`: a module from [B, 8] to [B, 8], which is trained between two linear layers.
- `losses.py`: a loss of three logits and a class label.
- `hooks_*.py`: a mixin with hooks of `fedlocal.Method`, which train `build_network()`.

The optional class attribute `settings` replaces fields of the `Case`.
"""

from functools import partial
from importlib import import_module
from inspect import getmembers, isclass
from pathlib import Path

from tests.differential.comparison import BUILT_IN, METHOD
from tests.differential.idioms.parts import build_network
from tests.differential.plain_loop import Case


def collect_idioms(pattern, describe):
    for path in sorted(Path(__file__).with_name("idioms").glob(pattern)):
        module = import_module(f"tests.differential.idioms.{path.stem}")
        for name, idiom in getmembers(module, isclass):
            if idiom.__module__ == module.__name__ and not name.startswith("_"):
                fields = {"build": build_network} | describe(idiom)
                yield name, Case(**fields | getattr(idiom, "settings", {}))


IDIOMS = dict(
    [
        *collect_idioms("layers_*.py", lambda layer: {"build": partial(build_network, layer)}),
        *collect_idioms("losses.py", lambda loss: {"create_loss": loss}),
        *collect_idioms("hooks_*.py", lambda hooks: {"hooks": hooks}),
    ]
)

# Rows of an idiom, its modes and a pattern of the message. All other runs must equal the plain
# loop and give no warning.
REFUSALS = [
    ("BufferRegisteredInTrain", ["method"], "head.previous .* the working copy resets it"),
    ("CarriedHiddenState", ["method"], "layer.hidden .* the working copy resets it"),
    ("CarriedHiddenState", BUILT_IN, "the model or the loss keeps state"),
    ("ClampedTemperature", BUILT_IN, "forward writes to .* parameter"),
    ("CollectedFeatures", BUILT_IN, "the model cannot be copied"),
    ("ComplexWeights", BUILT_IN, "layer.response is complex64"),
    ("DataDependentInitialization", BUILT_IN, "writes to the parameter layer.bias"),
    ("DerivedRecurrentWeight", BUILT_IN, "copied with the attribute layer.cell.weight_hh"),
    ("FrozenInOneRound", ["method"], "requires_grad .* the working copy resets it"),
    ("GradientWarmup", BUILT_IN, "forward changes the attribute layer.steps"),
    ("GradientWarmup", ["method"], "layer.steps .* the working copy resets it"),
    ("LiveStateDict", METHOD, "'weights'.* shares memory with server.model"),
    ("MaskedWeights", BUILT_IN, "writes to the parameter layer.weight"),
    ("MergedAdapter", BUILT_IN, "changes the frozen parameter layer.weight"),
    ("MomentumEncoder", BUILT_IN, "parameter layer.target.weight"),
    ("NumpyReply", METHOD, "is of type ndarray; convert it"),
    ("PowerIteration", BUILT_IN, "writes to the parameter layer.direction"),
    ("PreviousModel", METHOD, r"state\['previous'\] .* change it in place"),
    ("PrunedLayer", BUILT_IN + METHOD, "copied with the attribute layer.weight"),
    ("ResizedScales", BUILT_IN, "changes the size of .* layer.scales"),
    ("ResizedScales", METHOD, "layer.scales. in another shape"),
    ("RunningCenter", BUILT_IN, "a loss must keep none"),
    ("RunningCenter", METHOD, "the buffer center of the loss changes"),
    ("ScaledAccumulation", METHOD, "gradients are cleared between rounds"),
    ("StatisticsAsParameters", BUILT_IN, "writes to the parameter layer.running_mean"),
]
# Warnings of runs that differ from the plain loop.
DIFFERENCES = [
    ("UnusedParameter", BUILT_IN, "layer.bias got no gradient"),
]
# Warnings about a likely mistake, in runs that equal the plain loop.
NOTICES = [
    ("MomentumEncoder", ["method"], "frozen parameter layer.target.weight .* has changed"),
    ("ParametersOnly", ["method"], "evaluated with its initial running statistics"),
    ("PowerIteration", ["method"], "frozen parameter layer.direction .* has changed"),
    ("StatisticsAsParameters", ["method"], "frozen parameter layer.running_.* has changed"),
]
# Idioms whose traced steps may give way to eager steps. Their results are compared all the same.
FALLBACKS = {"FeatureQueue", "RoutedExperts", "SparseAdjacency"}


def list_modes(name):
    case = IDIOMS[name]
    return (() if case.hooks else BUILT_IN) + (() if case.sgd else METHOD)


def find_pattern(rows, name, mode):
    return next((text for idiom, modes, text in rows if idiom == name and mode in modes), None)
