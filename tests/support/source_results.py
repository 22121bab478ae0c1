"""Weights that outside sources reached on one problem, and the manual's tables about them."""

import json
import re
from typing import NamedTuple

from tests.support.paths import ROOT

FILE = ROOT / "tests/strategies/source_weights.json"
STORED = json.loads(FILE.read_text(encoding="utf-8"))
CASES = {case["name"]: case for case in STORED["cases"]}

# Distance from the source's weights, relative to the distance that the source moved.
GAPS = {
    "apfl": 0.0311443,
    "bmuf, Nesterov": 0.344304,
    "cser, between resets": 0.204668,
    "double_squeeze, lr drop": 0.194336,
    "easgd, original order": 0.0494677,
    "fedbn, default weights": 0.209690,
    "fedbuff, same server_lr": 0.542314,
    "fedcm, weight decay": 0.0516169,
    "fedsam, weight decay": 7.05496e-5,
    "mofedsam, weight decay": 0.0489496,
    "overlap_local_sgd, anchor momentum, lr drop": 0.294562,
    "post_local_sgd, PyTorch, momentum": 0.0847598,
    "power_sgd": 0.197252,
    "slowmo, default buffers": 0.336149,
    "slowmo_sgp": 0.00522990,
    "vrl_sgd, momentum": 0.0814164,
}


class Evidence(NamedTuple):
    """A comparison of one method with one source, as the manual states it."""

    method: str
    repository: str
    version: str
    grade: str


def get_method(case_name: str) -> str:
    """Return the method with which the name of a case begins."""
    return case_name.partition(",")[0]


def read_table(heading: str) -> list[list[str]]:
    """Return the cells of the table under a heading of docs/evidence/differences.md."""
    page = (ROOT / "docs/evidence/differences.md").read_text(encoding="utf-8")
    section = page.split(f"# {heading}\n")[1].partition("\n#")[0]
    return [row.split(" | ") for row in re.findall(r"^\| (`.*) \|$", section, re.M)]


def read_evidence() -> list[Evidence]:
    """Return the comparisons in the manual's table of sources."""
    return [
        Evidence(method, *source.split(), grade)
        for methods, source, grade, _ in read_table("Sources and scope")
        for method in re.findall(r"`(\w+)`", methods)
    ]
