"""The generated lists on the page of settings have every key, default and comment of conf/."""

import html
import re
import sys
from importlib import import_module
from unittest.mock import patch

import pytest
import yaml

from fedlocal.settings.compose import compose
from fedlocal.settings.known_keys import SHARED_DATASET_KEYS, SHARED_MODEL_KEYS, SHARED_RATE_KEYS
from tests.support.paths import ROOT

pytestmark = pytest.mark.extended

CONF = ROOT / "conf"
ROW = re.compile(r"^\| `(\S+)` \| (.*?) \| (.*) \|$", re.M)
INSTRUCTIONS = ("defaults", "_partial_", "_convert_", "_recursive_")


@pytest.fixture(scope="module")
def sections():
    """The text of each option, by its path in conf/, and all other text under "config"."""
    source = (ROOT / "docs/reference/settings.md").read_text()
    with patch.object(sys, "path", [str(ROOT / "docs/contributing/site"), *sys.path]):
        page = import_module("keys_page").insert_keys(source)
    # The written part of the page must not stand in for a missing key or comment.
    page = page.removeprefix(source[: source.index("<!-- keys -->")])
    found = {"config": ""}
    for part in re.split(r"^(?=##)", html.unescape(page), flags=re.M):
        option = re.match(r"### `(\S+)`", part)
        name = option[1].replace("=", "/") if option else "config"
        found[name] = found.get(name, "") + part
    return found


def flatten(content, prefix):
    for key, value in content.items():
        if key in INSTRUCTIONS:
            continue
        if isinstance(value, dict) and value:
            yield from flatten(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def list_files():
    paths = [CONF / "config.yaml", *CONF.glob("*/**/*.yaml")]
    return {path.relative_to(CONF).with_suffix("").as_posix(): path.read_text() for path in paths}


def test_every_key_has_its_full_name_and_its_default(sections):
    assert {*sections} == {*list_files()}
    for name, text in list_files().items():
        is_global = name == "config" or text.startswith("# @package _global_")
        prefix = "" if is_global else f"{name.partition('/')[0]}."
        shown = {key: value for key, value, _ in ROW.findall(sections[name])}
        for key, value in flatten(yaml.safe_load(text) or {}, prefix):
            if shown[key] != "several lines; see the file":
                assert yaml.safe_load(shown[key].strip("`")) == value, (name, key)


def test_no_comment_is_lost(sections):
    for name, text in list_files().items():
        shown = {*re.findall(r"\w+", sections[name])}
        # The page omits the long list of a recipe's published results, and the comments in it.
        text = re.sub(r"^  sources:\n(    .*\n)+", "", text, flags=re.M)
        for comment in re.findall(r"(?:^| )# (?!@package)(?:Optional: )?(.*)", text, re.M):
            assert {*re.findall(r"\w+", comment)} <= shown, (name, comment)


@pytest.mark.parametrize(
    ("option", "key", "meaning"),
    [
        (
            "runtime/flower",
            "runtime.timeout_seconds",
            "Time limit of a SuperNode's reply; null",
        ),
        ("runtime/flower", "runtime.cpus", "CPU cores per SuperNode"),
        ("config", "dataset.limit", "`dataset.limit=1000` uses only"),
        ("config", "uplink", "compression of the clients' updates"),
        # The comment beside the previous key continues on the line above this one.
        ("strategy/async_diloco", "strategy.activation", "fraction of the momentum applied"),
        # Without a comment, the docstring of the argument.
        ("uplink/topk", "uplink.per_layer", "Whether to compress each layer separately."),
    ],
)
def test_a_key_has_its_own_meaning(sections, option, key, meaning):
    meanings = {name: text for name, _, text in ROW.findall(sections[option])}
    assert meanings[key].startswith(meaning)


def test_the_optional_keys_are_listed_and_their_examples_compose(sections):
    rows = [row for row in ROW.findall(sections["config"]) if row[1] == "not set"]
    examples = {key: meaning.split("`")[1] for key, _, meaning in rows}
    shared = {"dataset": SHARED_DATASET_KEYS, "model": SHARED_MODEL_KEYS, "rate": SHARED_RATE_KEYS}
    expected = [f"{group}.{key}" for group, keys in shared.items() for key in keys]
    expected += ["partition.bins", "scoring.task", "scoring.outputs", "scoring.ignore_index"]
    assert {*expected} <= {*examples}
    cfg = compose(" ".join(["rate=cosine", *(examples[key] for key in expected)])).cfg
    assert (cfg.dataset.limit, cfg.rate.warmup_steps) == (1000, 100)
