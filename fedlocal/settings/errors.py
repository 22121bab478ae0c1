"""One-line configuration errors that say what was given, what is allowed, and the likely fix.

An error in the user's code is reported with its file and line. The hints for unknown keys come from
`TERMS`, which has the names that Flower, PFLlib and PyTorch give to settings; so does the table in
docs/start/coming-from.md.
"""

import os
import traceback
from collections.abc import Sequence
from difflib import get_close_matches
from pathlib import Path
from re import fullmatch, match, search, sub
from typing import Any, NamedTuple

from hydra.errors import (
    HydraException,
    InstantiationException,
    MissingConfigException,
    OverrideParseException,
)
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import ConfigAttributeError, ConfigKeyError, OmegaConfBaseException
from yaml import YAMLError

from fedlocal.settings.known_keys import (
    MULTI_OPTION_GROUPS,
    SHARED_DATASET_KEYS,
    SHARED_RATE_KEYS,
    is_builtin_target,
    parse_import_path,
    read_top_level_names,
)
from fedlocal.settings.option_files import OptionFiles
from fedlocal.utils import spelling
from fedlocal.utils.checks import did_you_mean, format_suggestions
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.machine.systems import quote_argument
from fedlocal.utils.text import escape_control_characters
from fedlocal.utils.user_code import FEDLOCAL_FOLDERS, is_user_file

# What a composition raises for invalid overrides or files.
COMPOSITION_ERRORS = (HydraException, OmegaConfBaseException, YAMLError, ValueError)
# A message lists the options of a group only up to this number.
MAX_LISTED_OPTIONS = 50
HEADER_ADVICE = 'an experiment file must begin with the line "# @package _global_"'
CHOICE_LINES = 'write the lines "defaults:" and "  - override /{}: {}"'
# Parts of Hydra's messages on files, and the advice for each.
_FILE_ADVICE = {
    r"Could not override '\w+@experiment\.": HEADER_ADVICE,
    r"': Could not (find|override) 'experiment/\w+[/@]|defaults must be a list": (
        f"to choose an option, {CHOICE_LINES.format('GROUP', 'OPTION')}"
    ),
    "Unsupported item value in defaults : bool": 'write an option such as off in quotes: "off"',
    r"(?s)In 'experiment/.*Cannot merge DictConfig with ListConfig": (
        'to sweep over options, write a line such as "strategy: fedavg,vrl_sgd" under "hydra:",'
        ' "sweeper:" and "params:"'
    ),
}


class ConfigError(Exception):
    """Invalid configuration; the message is one line for the user."""


def format_error_line(error: BaseException) -> str:
    """Return the message of an error in one line, without Hydra's file paths."""
    return escape_control_characters(_format_message(error))


def _format_message(error: BaseException) -> str:
    """Return the user-facing message of an error, rewording those of Hydra and OmegaConf."""
    cause = error.__cause__
    if isinstance(error, ConfigError) and str(error):
        return str(error)
    if isinstance(error, MissingConfigException) and error.missing_cfg_file and error.options:
        return _explain_unknown_option(error.missing_cfg_file, list(error.options))
    if isinstance(error, OverrideParseException):
        if str(error.override).endswith((".yaml", ".yml")) and "=" not in str(error.override):
            setting = quote_argument("hydra.searchpath=[file://DIR]")
            place = "DIR/experiment/NAME.yaml"
            return f"save {error.override} as {place}, and give experiment=NAME {setting}"
        example = quote_argument('key="a, b"')
        return (
            f"cannot read the override {error.override!r}; it must be key=value without spaces, and"
            f" quotes protect special characters: {example}"
        )
    for one in (error, cause):
        if isinstance(one, ConfigAttributeError | ConfigKeyError):
            return _explain_unknown_key(one)
    if not str(error).strip():
        # Hydra wraps some errors without a text.
        key = f"{name}: " if (name := getattr(cause, "full_key", None)) else ""
        return type(error).__name__ if cause is None else key + _format_message(cause)
    if isinstance(error, InstantiationException) and cause is not None:
        return prefix_error_with_config_group(error, format_error_line(cause))
    # Hydra's advice concerns defaults lists, which have no plus sign.
    text = sub(r"To override a value use 'override (\S+): (\S+)'", r"Write \1=\2", str(error))
    parts = (part.strip() for part in text.splitlines())
    # Further lines of OmegaConf repeat the first one.
    lines = [part for part in parts if part and not part.startswith(("full_key:", "object_type="))]
    for part, advice in _FILE_ADVICE.items():
        if search(part, str(error)):
            return f"{lines[0].rstrip('.:')}; {advice}"
    is_library_error = isinstance(error, HydraException | OmegaConfBaseException)
    # Such an error has one line: a break is part of what the user typed.
    is_plain = isinstance(error, ValueError | OSError) and not is_library_error
    return str(error) if is_plain else "; ".join(lines)


def check_argument_syntax(arguments: Sequence[str]) -> None:
    """Raise ValueError for a setting as a flag (`--lr=0.1`), or a sweep as `strategy=[a,b]`."""
    keys, groups = read_top_level_names()
    for one in arguments:
        key, _, value = one.partition("=")
        name = key.lstrip("-")
        if name != key and name.partition(".")[0] in (*keys, *groups):
            raise ValueError(f"there is no flag {key}; write {name}={value or '...'}")
        if key.startswith("--") and (hint := _find_setting_hint(name)):
            raise ValueError(f"there is no flag {key} ({hint})")
        if key in groups and key not in MULTI_OPTION_GROUPS and fullmatch(r"\[.+,.+]", value):
            raise ValueError(
                f"{one} is a single run with a list of options; for one run per option, use -m"
                f" {key}={value[1:-1]}"
            )


def _explain_unknown_option(config_path: str, options: list[str]) -> str:
    """Return the message for a missing "GROUP/OPTION" file, with a fix or the valid options."""
    group, _, option = config_path.rpartition("/")
    # Hydra looks for .yaml only.
    if other := next(
        (p for at in (".", "*") for p in Path().glob(f"{at}/{config_path}.yml")), None
    ):
        return f"there is no {group}={option}; the name of {other} must end in .yaml"
    for root in (".", "*"):
        if (file := next(Path().glob(f"{root}/{config_path}.yaml"), None)) is not None:
            folder = file.parts[0] if root == "*" else root
            setting = quote_argument(f"hydra.searchpath=[file://{folder}]")
            return f"there is no {group}={option}; for {file} add {setting}"
    module = option.removesuffix(".py")
    for file in filter(os.path.isfile, (f"{module}.py", f"{module}/__init__.py")):
        if parse_import_path(group, f"{module}.NAME"):
            usage = f"for a class or function in {file} write {group}={module}.NAME"
            return f"there is no {group}={option}; {usage}"
    suggestion = _suggest_option(option, options)
    listed = f"one of {', '.join(options)}"
    if len(options) > MAX_LISTED_OPTIONS:
        place = "docs/reference/settings.md" if group == "experiment" else "fedlocal --help"
        listed = f"{place} lists all {len(options)} options"
    return f"there is no {group}={option}{suggestion}; {listed}"


def _suggest_option(option: str, options: list[str]) -> str:
    """Return a hint on other groups with an option of this name, and on the most similar option.

    >>> _suggest_option("VRL-SGD", ["local_sgd", "vrl_sgd"]), _suggest_option("ldawa", ["diana"])
    (' (did you mean vrl_sgd?)', '')
    """

    def normalize(text: str) -> str:
        return sub(r"[-_ ]", "", text.lower())

    name = normalize(option)
    by_name = {normalize(one): one for one in options}
    elsewhere = [
        f"{group}={other}"
        for group in read_top_level_names()[1]
        for other in OptionFiles().list_entries(group)
        # `none` and `own` mean something else in each group.
        if normalize(other) == name and name not in ("none", "own", *by_name)
    ]
    near = get_close_matches(name, by_name, n=1, cutoff=0.65)
    return format_suggestions([*dict.fromkeys(elsewhere), *(by_name[one] for one in near)])


def explain_missing_multirun(override: str) -> str:
    """Return the error message for an override with several values but no `-m` (multirun) flag."""
    key, _, value = override.partition("=")
    # The user may have meant values with commas as one list.
    is_list = not match(r"\w+\(", value)
    line = f"{override} has several values; add -m for a sweep with one run per value"
    if not is_list or (key in read_top_level_names()[1] and key not in MULTI_OPTION_GROUPS):
        return line
    if match(r"\d+,\d+$", value) and key.endswith("lr"):
        return f"{line}, or write the number as {key}={value.replace(',', '.')}"
    text = "" if key in MULTI_OPTION_GROUPS else f", or '{key}=\"{value}\"' for a text"
    return f"{line}, or write '{key}=[{value}]' for a list{text}"


def prefix_error_with_config_group(error: Exception, message: str) -> str:
    """Return the error `message`, prefixed by the config group that failed, as "model: ...".

    The group's name is the first note of `error`. The message is unchanged if there is no note, or
    if it already starts with that name.
    """
    place = next(iter(getattr(error, "__notes__", ())), "")
    return message if message.startswith(place) else f"{place}: {message}"


def _explain_unknown_key(error: ConfigAttributeError | ConfigKeyError) -> str:
    """Return the message for an unknown key, with the likely key and the keys of its group."""
    parent = error.parent_node if isinstance(error.parent_node, DictConfig) else {}
    known = [str(key) for key in parent if key != "hydra" and not str(key).startswith("_")]
    group_key = str(error.full_key).rpartition(".")[0]
    if str(error.full_key) in read_top_level_names()[1]:
        return f"no option of {error.key} is chosen, so it has no keys; choose one: {error.key}=..."
    if not group_key:
        # Groups without a choice are not in the configuration.
        known = [*dict.fromkeys([*known, *read_top_level_names()[1]])]
    optional = {"dataset": SHARED_DATASET_KEYS, "rate": SHARED_RATE_KEYS}.get(group_key, {})
    suggestion = suggest_key(
        parent, group_key, str(error.key), [*dict.fromkeys([*known, *optional])]
    )
    if not group_key and _find_setting_hint(str(error.key)):
        return f"there is no key {error.full_key}{suggestion}"
    return (
        f"there is no key {error.full_key}{suggestion};"
        f" {group_key or 'the top level'} has {', '.join(known) or 'none'}"
    )


def suggest_key(group: Any, group_key: str, key: str, valid_keys: Sequence[str]) -> str:
    """Return a hint such as " (did you mean lr?)" for a key that the node `group` lacks; or "".

    `group_key` is the node's dotted name, or "" for the top level. Nested nodes are searched too.
    """
    content: Any = OmegaConf.to_container(group) if isinstance(group, DictConfig) else {}
    names = [name for name in flatten(content) if not name.startswith("hydra.")]
    endings = f".{key}", f".{spelling.to_stored_spelling(key)}"
    matches = [f"{group_key}.{name}".lstrip(".") for name in names if name.endswith(endings)]
    # A user's target has no aliases.
    matches = matches[:3] or [name for name in valid_keys if name == key.replace("iz", "is")]
    # The keys of a user's class, or of a dataset, may mean something else.
    has_usual_meaning = group_key in ("", "strategy") or key in NAMES_IN_GROUPS.get(group_key, ())
    is_builtin = is_builtin_target(content.get("_target_", "fedlocal."))
    hint = _find_setting_hint(key) if has_usual_meaning and is_builtin else ""
    return format_suggestions(matches) or (f" ({hint})" if hint else did_you_mean(key, valid_keys))


def list_frames_without_wrappers(error: BaseException) -> list[traceback.FrameSummary]:
    """Return an error's traceback frames, except those in `fedlocal.utils.spelling`.

    That module wraps functions to accept alternative spellings of keywords. A call with wrong
    arguments fails inside the wrapper, but should be attributed to the caller.
    """
    frames = traceback.extract_tb(error.__traceback__)
    return [frame for frame in frames if frame.filename != spelling.__file__]


def describe_user_code_error(error: BaseException) -> str | None:
    """Return "FILE, line N: ERROR" if user code raised the error; None if fedlocal did.

    An error that a library raises is attributed to the library's caller.
    """
    frames = list_frames_without_wrappers(error)
    callers = [
        frame
        for frame in frames
        if frame.filename.startswith(FEDLOCAL_FOLDERS) or is_user_file(frame.filename)
    ]
    if not callers or callers[-1].filename.startswith(FEDLOCAL_FOLDERS):
        return None
    reason = f"{type(error).__name__}: {str(error).partition(chr(10))[0]}"
    return f"{Path(callers[-1].filename).name}, line {callers[-1].lineno}: {reason}"


class Synonym(NamedTuple):
    """A setting's names in other libraries, and how to set it in fedlocal.

    Attributes:
        meaning: The field's term for it.
        example: Overrides that set it in fedlocal.
        names: Its usual names elsewhere, separated by spaces.
    """

    meaning: str
    example: str
    names: str


# fmt: off
TERMS = (
    Synonym("number of clients", "K=100",
            "num_clients n_clients clients num_users num_workers num_partitions num_supernodes"),
    Synonym("communication rounds", "rounds=200",
            "num_rounds n_rounds global_rounds num_server_rounds comm_round"),
    Synonym("local steps per round", "H=20", "local_steps num_local_steps local_iterations"),
    Synonym("local epochs per round", "period=epochs period.epochs=5",
            "local_epochs num_local_epochs local_ep num_epochs epochs"),
    Synonym("fraction of the clients in each round", "participation=0.1",
            "fraction_fit fraction_train join_ratio frac client_fraction sample_rate"),
    Synonym("clients per round, as a fraction of K", "K=100 participation=0.1",
            "clients_per_round num_sampled_clients min_fit_clients min_train_nodes"),
    Synonym("client selection", "sampling=power_of_choice",
            "client_selection client_sampling sampler selector client_manager"),
    Synonym("federated algorithm", "strategy=fedavg", "algorithm algo method"),
    Synonym("aggregation rule", "mixing=median", "aggregator aggregation aggregation_rule defense"),
    Synonym("learning rate of the clients", "lr=0.01",
            "learning_rate local_learning_rate client_learning_rate local_lr client_lr eta_l"),
    Synonym("learning rate scheduler", "rate=cosine",
            "scheduler lr_scheduler lr_schedule learning_rate_decay"),
    Synonym("learning rate decay per round", "rate=exponential rate.factor=0.99",
            "learning_rate_decay_gamma lr_decay gamma"),
    Synonym("learning rate warmup", "rate=cosine rate.warmup_steps=100",
            "warmup warmup_steps warmup_rounds"),
    Synonym("client optimizer", "inner=adam",
            "optimizer optimiser optim client_optimizer local_optimizer"),
    Synonym("momentum of the clients", "strategy.momentum=0.9", "momentum client_momentum"),
    Synonym("weight decay", "strategy.weight_decay=0.0005", "weight_decay wd"),
    Synonym("server optimizer", "strategy=fedadam", "server_optimizer"),
    Synonym("learning rate of the server", "strategy=fedadam strategy.server_lr=0.01",
            "server_learning_rate server_lr global_lr eta"),
    Synonym("momentum of the server", "strategy=fedavgm strategy.beta1=0.9",
            "server_momentum beta_1"),
    Synonym("weight of FedProx's proximal term", "strategy=fedprox strategy.mu=0.01",
            "proximal_mu mu"),
    Synonym("batch size", "batch_size=64", "local_batch_size train_batch_size local_bs bs"),
    Synonym("gradient accumulation", "accumulate=4",
            "gradient_accumulation_steps accumulate_grad_batches grad_accum"),
    Synonym("gradient clipping", "clip_norm=1.0", "max_norm grad_clip gradient_clip_val"),
    Synonym("mixed precision", "precision=bf16", "amp autocast mixed_precision bf16 fp16"),
    Synonym("loss function", "loss=cross_entropy", "criterion loss_fn loss_function"),
    Synonym("network architecture", "model=cnn", "net network arch backbone"),
    Synonym("initial weights", "model.initial_weights=model.safetensors",
            "initial_parameters initial_arrays init_weights"),
    Synonym("data augmentation", "augment=crop_flip", "augmentation transform transforms"),
    Synonym("folder of the data", "dataset=mnist dataset.root=data",
            "data_dir data_root data_path"),
    Synonym("partitioner", "partition=iid", "partitioner iid niid noniid non_iid"),
    Synonym("non-IID label skew", "partition=dirichlet partition.alpha=0.5",
            "alpha dirichlet_alpha dir_alpha concentration heterogeneity"),
    Synonym("classes per client", "partition=classes_per_client partition.classes=2",
            "class_per_client num_classes_per_partition"),
    Synonym("copies of other clients' data", "redundancy=0.25",
            "overlap data_overlap replication shared_fraction"),
    Synonym("validation split", "dataset.validation_fraction=0.1",
            "val_fraction val_ratio validation_split"),
    Synonym("rounds between evaluations", "evaluate.every=5", "eval_gap eval_every eval_interval"),
    Synonym("evaluation on the clients", "evaluate.clients=true evaluate.client_limit=20",
            "fraction_evaluate min_evaluate_clients min_evaluate_nodes"),
    Synonym("early stopping", "goal.patience=10 dataset.validation_fraction=0.1",
            "early_stopping auto_break patience"),
    Synonym("rounds between checkpoints", "checkpoint.every=10", "save_every checkpoint_interval"),
    Synonym("output folder", "hydra.run.dir=runs/1",
            "output_dir save_dir save_folder_name log_dir"),
    Synonym("random seed", "seed=1", "random_seed manual_seed random_state"),
    Synonym("repeated runs", "-m seed=0,1,2", "times num_runs seeds"),
    Synonym("GPU", "device=cuda:0", "device_id gpu cuda use_cuda"),
    Synonym("resources of Flower's nodes", "runtime=flower runtime.cpus=2 runtime.gpus=0.5",
            "client_resources num_cpus num_gpus"),
    Synonym("client dropout", "faults=dropout faults.probability=0.1",
            "client_drop_rate drop_rate"),
    Synonym("stragglers", "clock.spread=0.5", "train_slow_rate send_slow_rate stragglers"),
    Synonym("timeout of a round, in simulated seconds", "deadline=drop deadline.seconds=0.5",
            "round_timeout time_threthold timeout"),
    Synonym("Byzantine clients that a rule tolerates", "mixing=krum mixing.f=2",
            "num_malicious_clients num_malicious_nodes"),
    Synonym("compression", "uplink=topk", "compressor compression quantization"),
    Synonym("differential privacy: DP-SGD", "privacy=example privacy.epsilon=8",
            "dp dp_sgd target_epsilon epsilon"),
    Synonym("noise multiplier and clipping norm of DP-FedAvg",
            "privacy=client privacy.noise=1.1 privacy.clip=0.5", "noise_multiplier clipping_norm"),
    Synonym("gradient clipping, unless it is DP-SGD's privacy.clip", "clip_norm=1.0",
            "max_grad_norm"),
    Synonym("experiment tracking", "tracking=wandb", "wandb use_wandb logger tensorboard"),
)
# fmt: on
# The names that keep their meaning as keys of these groups.
NAMES_IN_GROUPS = {
    "dataset": ("heterogeneity", "val_fraction", "val_ratio"),
    "partition": ("concentration", "heterogeneity", "overlap", "replication"),
}


def _find_setting_hint(name: str) -> str:
    """Return a hint with fedlocal's equivalent of another library's setting; "" if unknown.

    >>> _find_setting_hint("num-server-rounds")
    'communication rounds: write for example rounds=200'
    """
    usual = name.lower().replace("-", "_")
    term = next((term for term in TERMS if usual in term.names.split()), None)
    return "" if term is None else f"{term.meaning}: write for example {term.example}"
