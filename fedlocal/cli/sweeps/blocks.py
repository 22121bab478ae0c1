"""Change what a sweep consists of, as a command asks: add a grid, add values, or take some out."""

from collections.abc import Iterator, Sequence
from copy import deepcopy
from typing import Any

from omegaconf import DictConfig, ListConfig

from fedlocal.cli.sweeps.keys import list_option_jobs, read_job_value, uses_setting
from fedlocal.cli.sweeps.sweep import Sweep
from fedlocal.cli.sweeps.values import list_all_values
from fedlocal.jobs.stored_settings import is_farther_target
from fedlocal.report.plan import LENGTH_KEYS, Block, Plan
from fedlocal.rounds.goal import COST_FIELDS
from fedlocal.settings.errors import ConfigError
from fedlocal.settings.known_keys import Role, has_role
from fedlocal.settings.overrides import format_override_value, parse_override, select_value
from fedlocal.settings.per_strategy import get_setting_key
from fedlocal.utils.spelling import to_stored_spelling

WITHOUT = "without."
_TARGET_KEYS = ("goal.metric", "goal.mode", "goal.target")

Values = dict[str, list[str | None]]


def add_grid(sweep: Sweep, plan: Plan) -> Block:
    """Add the grid of a full command, with that of its experiment, and return it.

    Raises:
        ConfigError: The command does not fit the plan.
    """
    if removal := next((one for one in sweep.command if one.startswith(WITHOUT)), None):
        raise ConfigError(f"{removal} takes a value out of a stored sweep; give it with resume=")
    typed = sweep.parse(sweep.command)
    values = list_all_values([*sweep.parse_grid(), *typed])
    _set_tuning(plan, sweep.cfg.tune, sweep.cfg.tune_seeds, sweep)
    if plan.tuned:
        _take_later_target(sweep, plan, values)
    stated = {one.get_key_element() for one in typed}
    block = Block(values, [key for key in values if key not in stated])
    _add_block(plan, block)
    return block


def revise_plan(sweep: Sweep, plan: Plan) -> None:
    """Apply the overrides that follow `resume=` to every grid that uses their keys.

    Raises:
        ConfigError: They do not fit the plan.
    """
    typed = sweep.parse(sweep.command)
    values = list_all_values(typed)
    stated = {one.key_or_group: one.value() for one in typed}
    tune = stated.get("tune", plan.tuned)
    seeds = stated.get("tune_seeds", plan.tune_seeds)
    _set_tuning(plan, tune, seeds, sweep)
    _take_later_target(sweep, plan, values)
    removed = {
        key.removeprefix(WITHOUT): values.pop(key) for key in [*values] if key.startswith(WITHOUT)
    }
    lengths = {key: values.pop(key) for key in LENGTH_KEYS if key in values}
    earlier = deepcopy(plan.blocks)
    # The options first, since they decide which grids have a nested key.
    for key in sorted(values, key=lambda key: "." in key):
        line = f"{key}={values[key][0]}"
        pairs = [*zip(plan.blocks, earlier, strict=True)]
        users = [pair for pair in pairs if _is_free(key) or uses_setting(sweep, pair[0], line)]
        for block, before in users or pairs:
            # A key that comes with a new option has no default to keep.
            _join(block, key, values[key], keeps_default=uses_setting(sweep, before, line))
    blocks, plan.blocks = plan.blocks, []
    for block in blocks:
        for one in _add_lengths(sweep, block, lengths):
            _add_block(plan, one)
    for key, texts in removed.items():
        for text in texts:
            _remove_value(sweep, plan, key, str(text))


def _set_tuning(plan: Plan, stated: Any, seeds: Any, sweep: Sweep) -> None:
    """Add the keys of `tune=` to those of the plan."""
    keys = stated if isinstance(stated, list | ListConfig) else [stated] * bool(stated)
    if plan.tuned and not keys:
        raise ConfigError(
            f"{sweep.folder} holds a tuned sweep, whose reports show only chosen values; give its"
            " tune= again, or another hydra.sweep.dir"
        )
    if keys and (type(seeds) is not int or seeds < 1):
        raise ConfigError(f"tune_seeds must be a number of seeds >= 1, got {seeds}")
    if keys and not plan.tuned:
        # Nothing has been chosen among them.
        plan.kept = []
    plan.tuned = [*dict.fromkeys([*plan.tuned, *(to_stored_spelling(str(one)) for one in keys)])]
    plan.tune_seeds = seeds


def _take_later_target(sweep: Sweep, plan: Plan, values: Values) -> None:
    """Move a target from `values` to the plan, if the curves of the plan's jobs can answer it."""
    if "goal.target" not in values or not plan.blocks:
        return
    plan.target = {}
    keys = [key for key in _TARGET_KEYS if key in values]
    goal = {key[5:]: parse_override(f"{key}={values[key][0]}").value() for key in keys}
    is_plain = all(len(values[key]) == 1 for key in keys) and values.get("goal.stop") != ["true"]
    if not (is_plain and type(goal["target"]) in (int, float)):
        return
    jobs = (next(list_option_jobs(block)) for block in plan.blocks)
    for cfg in filter(None, map(sweep.compose_job, jobs)):
        own = select_value(cfg, "goal", {})
        new = own | goal
        stops = own.get("target") is not None and own["stop"]
        needs_more = stops and (new["metric"] != own["metric"] or is_farther_target(own, new))
        if needs_more or new.get("metric") in (*COST_FIELDS, "epsilon"):
            return
    plan.target = goal
    for key in keys:
        del values[key]


def _is_free(key: str) -> bool:
    """Return whether the values of a key replace the earlier ones."""
    name = get_setting_key(key)
    return name == "device" or (has_role(name, Role.FREE) and name not in LENGTH_KEYS)


def _find_key(block: Block, key: str) -> str:
    """Return a key as a grid spells it, which may be with a plus."""
    name = to_stored_spelling(key.lstrip("+"))
    return next((x for x in block.values if to_stored_spelling(x.lstrip("+")) == name), key)


def _join(block: Block, key: str, texts: Sequence[str | None], keeps_default: bool) -> None:
    key = _find_key(block, key)
    earlier = [] if _is_free(key) else block.values.get(key, [None] * keeps_default)
    block.values[key] = [*dict.fromkeys([*earlier, *texts])]
    block.inherited = [one for one in block.inherited if one != key]


def _add_lengths(sweep: Sweep, block: Block, lengths: Values) -> Iterator[Block]:
    """Yield a grid with further lengths; or with a copy, if these have another unit."""
    stated = {key for key in LENGTH_KEYS if key in block.values}
    if len(lengths) == 1 and stated <= lengths.keys():
        ((key, texts),) = lengths.items()
        if None in block.values.get(key, [None]):
            texts = [text for text in texts if not _is_default(sweep, block, key, str(text))]
        if texts:
            _join(block, key, texts, keeps_default=True)
        lengths = {}
    yield block
    if lengths:
        values = {key: [*texts] for key, texts in block.values.items() if key not in stated}
        yield Block(values | deepcopy(lengths), [x for x in block.inherited if x not in stated])


def _is_default(sweep: Sweep, block: Block, key: str, text: str) -> bool:
    """Return whether the jobs of a grid that have a key, and leave it unstated, have this value."""

    def matches(cfg: DictConfig) -> bool | None:
        if key in LENGTH_KEYS and (cfg.get("period") or cfg.strategy.get("epochs")):
            # A stated length ends such a run elsewhere.
            return False
        value = read_job_value(sweep, cfg, key)
        return None if value is None else _is_same_value(format_override_value(value), text)

    if key == "rounds" and block.values.get("H", [])[1:]:
        return False
    others = Block({name: texts for name, texts in block.values.items() if name != key})
    configs = filter(None, map(sweep.compose_job, list_option_jobs(others)))
    return {*map(matches, configs)} - {None} == {True}


def _is_same_value(first: str, second: str) -> bool:
    return parse_override(f"_={first}").value() == parse_override(f"_={second}").value()


def _add_block(plan: Plan, block: Block) -> None:
    """Add a grid, in the place of an earlier one whose jobs it has too."""
    new = block.values
    for at, old in enumerate(one.values for one in plan.blocks):
        if old.keys() == new.keys() and all({*old[key]} <= {*new[key]} for key in old):
            plan.blocks[at] = block
            return
    plan.blocks.append(block)


def _remove_value(sweep: Sweep, plan: Plan, key: str, text: str) -> None:
    """Take a value out of all grids, with the keys that only it has.

    Raises:
        ConfigError: The sweep lacks the value, or cannot do without it.
    """
    line = f"{WITHOUT}{key}={text}"
    if key == "goal.target" and plan.target and _is_same_value(str(plan.target["target"]), text):
        plan.target = {}
        return
    before = deepcopy((plan.blocks, plan.kept))
    for block in plan.blocks:
        name = _find_key(block, key)
        texts = block.values.get(name, [None])
        left = [
            one
            for one in texts
            if not (_is_same_value(one, text) if one else _is_default(sweep, block, name, text))
        ]
        if left == texts:
            continue
        if not left and _is_free(name):
            left.append(None)
        if not left and "." in key and len([*list_option_jobs(block)]) > 1:
            raise ConfigError(f"{line} would leave {key} without a value; give another one too")
        block.values[name] = left
        if text == "own":
            block.values.pop(_find_key(block, f"{key}._target_"), None)
        for other, own in [*block.values.items()] if left and "." not in key else ():
            first = next(filter(None, own), None)
            if first and not uses_setting(sweep, block, f"{other}={first}"):
                del block.values[other]
    plan.blocks = [block for block in plan.blocks if all(block.values.values())]
    stating = {f"{sign}{key}={text}" for sign in ("", "+", "++")}
    plan.kept = [one for one in plan.kept if stating.isdisjoint(plan.jobs[one].overrides)]
    if (plan.blocks, plan.kept) == before:
        known = (x for one in plan.blocks for x in one.values.get(_find_key(one, key), ()) if x)
        listed = ",".join(dict.fromkeys(known))
        raise ConfigError(f"{line}: the sweep has no such value{f', but {listed}' * bool(listed)}")
    if not plan.blocks:
        raise ConfigError(f"{line} would leave no job; give another value of {key} too")
