"""Give stored runs and sweeps their client weights: up to 0.11, each method had its own default."""

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from fedlocal.utils.files.reading import read_json
from fedlocal.utils.files.run_layout import CHECKPOINT, ORIGIN, STATE, STORED_CONF

Content = dict[str, Any]
LoadRecord = Callable[[Path], Any]

_FIRST_FORMAT_WITH_ONE_DEFAULT = 9
# The methods whose default was "examples". That of all others was "uniform".
_BY_EXAMPLES = """
    apfl ditto fedadagrad fedadam fedala fedams fedasam fedavg fedavgm fedcm fedexp fedlesam fedlin
    fednova fedopt fedprox fedsam fedyogi ffa_lora fine_tuned flex_lora flora hierarchical_fedavg
    ifca mime mofedsam per_fedavg pfedme
""".split()
# The methods that lacked the setting, and had equal weights.
_WITHOUT_SETTING = """
    adamw async_local_sgd cocod_sgd cser demo diana eager_diloco easgd ef21 ef21_bc feddyn fedsmoo
    fedspeed fedvarp marina mifa overlap_local_sgd scallion sparta
""".split()
# Their aggregation rules, as a state of `synchronize` describes them.
_RULE_WITHOUT_SETTING = re.compile(
    r"^(EagerMean|ElasticAveraging|LateAnchor|MeanOfStarts|RememberedMean|ShiftedMean"
    r"|SignOfMean|SignOfSendersMean)\("
)


def read_call_weights(folder: str | Path, strategy: Any, load_record: LoadRecord) -> Any:
    """Return the client weights of the run in the folder of a `simulate` call; None without one."""
    checkpoint = Path(folder).expanduser() / CHECKPOINT
    if not (checkpoint / STATE).exists():
        return None
    return _read_recorded_weights(checkpoint, load_record) or _infer_weights(strategy)


def read_job_weights(folder: Path, cfg: Any, strategy: Any, load_record: LoadRecord) -> Any:
    """Return the weights that a job keeps if its strategy states none; None if it is new.

    They are those of its run. A job that a sweep of an earlier release has yet to start takes those
    of another run with the same function. This matters for a user's function, whose configuration
    has no key for them.
    """
    if getattr(getattr(strategy, "mixing", None), "weights", "") is not None:
        return None
    if (folder / ORIGIN).is_file():
        runs = [folder]
    elif _is_earlier_sweep(folder.parent):
        runs = sorted(origin.parent for origin in folder.parent.glob(f"*/{ORIGIN}"))
    else:
        return None
    for run in runs:
        # The job of a damaged run says what is wrong with it.
        with suppress(OSError, ValueError, KeyError, TypeError):
            origin = read_json(run / ORIGIN)
            if run == folder and origin.get("format", 1) >= _FIRST_FORMAT_WITH_ONE_DEFAULT:
                # An earlier sweep's job may have begun with that sweep's weights.
                is_kept = _is_earlier_sweep(folder.parent)
                return _read_recorded_weights(run, load_record) if is_kept else None
            if run == folder or _has_same_aggregation(origin["config"], cfg):
                return _read_recorded_weights(run, load_record) or _infer_weights(strategy)
    return None if runs == [folder] else _infer_weights(strategy)


def _has_same_aggregation(config: Content, cfg: Any) -> bool:
    is_plain = not (config.get("mixing") or config.get("privacy"))
    return is_plain and config["strategy"]["_target_"] == cfg.strategy._target_


def _is_earlier_sweep(folder: Path) -> bool:
    """Return whether a release before 0.12 has begun the sweep in a folder."""
    with suppress(OSError, ValueError):
        snapshot = read_json(folder / STORED_CONF)
        return snapshot.get("format", 1) < _FIRST_FORMAT_WITH_ONE_DEFAULT or "weights" in snapshot
    return False


def _read_recorded_weights(folder: Path, load_record: LoadRecord) -> str | None:
    if (record := load_record(folder)) is None:
        return None
    weights = record.settings.get("strategy.mixing.weights", "uniform").strip("'")
    return "examples" if weights == "None" else weights


def _infer_weights(strategy: Any) -> str:
    """Return the likely default of a strategy whose run has no record, as before 0.8.

    The methods that were weighted by examples reset their optimizers, as FedAvg does. The resume of
    such a run computes its first rounds again, and refuses it if they differ.
    """
    parts = (getattr(strategy, slot, None) for slot in ("correction", "mixing", "outer"))
    packages = (type(part).__module__.rpartition(".") for part in parts)
    methods = {name for package, _, name in packages if package.endswith("strategies")}
    is_reset = getattr(getattr(strategy, "inner", None), "buffers", None) == "reset"
    return "examples" if is_reset and methods <= {*_BY_EXAMPLES} else "uniform"


def keep_weights_of_sweep(snapshot: Content, sweep_record: Path) -> Content:
    """Return a new copy of conf/, with the earlier defaults for an earlier sweep that had none."""
    record = sweep_record.read_bytes() if sweep_record.is_file() else b""
    stated = re.search(rb"(?m)^ {6}format: (\d+)", record)
    if not record or (stated and int(stated[1]) >= _FIRST_FORMAT_WITH_ONE_DEFAULT):
        return snapshot
    return snapshot | {"files": _state_default_weights(snapshot["files"]), "weights": "by method"}


def _state_default_weights(files: Mapping[str, str]) -> dict[str, str]:
    """Return the texts of conf/, in which each strategy has its earlier default."""
    stated = dict(files)
    for name, text in files.items():
        group, _, method = name.removesuffix(".yaml").partition("/")
        if group != "strategy":
            continue
        line = f"weights: {'examples' if method in _BY_EXAMPLES else 'uniform'}"
        stated[name] = text.replace("weights: null", line)
        if method in _WITHOUT_SETTING and "weights:" not in text:
            stated[name] = re.sub(r"(?m)^( *)_target_: strategies\..*", rf"\g<0>\n\1{line}", text)
    return stated


def _add_equal_weights(stored: Content) -> Content:
    # `Result.save` stores labels as `config`.
    strategy = stored.get("config", {}).get("strategy")
    targets = [f"strategies.{name}" for name in _WITHOUT_SETTING]
    if not isinstance(strategy, dict) or strategy.get("_target_") not in targets:
        return stored
    return stored | {"config": stored["config"] | {"strategy": strategy | {"weights": "uniform"}}}


def _describe_equal_weights(state: Content) -> Content:
    key = "the strategy's mixing"
    text = _RULE_WITHOUT_SETTING.sub(r"\1(weights='uniform', ", state["settings"][key])
    return state | {"settings": state["settings"] | {key: text.replace(", )", ")")}}


STEPS = (
    ("origin", 9, _add_equal_weights),
    ("summary", 9, _add_equal_weights),
    ("stored_conf", 9, lambda stored: stored | {"files": _state_default_weights(stored["files"])}),
    ("synchronize", 9, _describe_equal_weights),
)
