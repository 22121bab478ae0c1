"""The site, built as a reader gets it: no warning, no dead link, nothing fetched elsewhere."""

import json
import os
import re
import runpy
import subprocess
import sys
from functools import cache
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest

from fedlocal.slots import Guarantee
from tests.support.strategies_in_conf import CONF, NAMES

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[2]
# What a browser fetches by itself.
FETCHED = {"script": "src", "link": "href", "img": "src", "iframe": "src", "source": "src"}
API = runpy.run_path(str(ROOT / "docs/contributing/site/public_api.py"))
# Standard terms of the field, by the page on which a search must find them.
TERMS = {
    "reference/settings": (
        "learning rate",
        "optimizer",
        "scheduler",
        "hyperparameter",
        "gradient clipping",
        "runtime.timeout_seconds",
        "dataset.limit",
        "tracking.entity",
    ),
    "reference/resume": ("checkpoint", "resume"),
    "data/language": ("gradient accumulation", "tokenizer", "perplexity", "LoRA"),
    "run/gpu": ("mixed precision", "reproducibility", "CUDA graph"),
    "methods/privacy": ("DP-SGD", "noise multiplier", "privacy budget"),
    "methods/availability": ("client selection", "stragglers", "client dropout"),
    "methods/robust": ("Byzantine", "robust aggregation"),
    "methods/personal": ("personalized",),
    "data/partitions": ("non-IID",),
    "data/tables": ("preprocessing",),
    "deploy/deployment": ("cross-silo",),
    "sweeps/results": ("checkpoint", "resume", "early stopping"),
    "sweeps/sweep": ("Hydra", "W&amp;B"),
    "sweeps/clusters": ("hyperparameter search", "Slurm"),
    "reference/reports": ("confidence interval",),
    "reference/methods": ("quantization",),
    "reference/conventions": ("global model",),
    "evidence/speed": ("memory",),
    "evidence/reliability": ("reliability",),
    "evidence/security": ("threat model",),
}


class Page(HTMLParser):
    """Ids, targets of links, and what is fetched."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.ids: set[str] = set()
        self.links: list[str] = []
        self.fetched: list[str] = []
        self.feed(text)

    def handle_starttag(self, tag, attrs):
        given = {name: value or "" for name, value in attrs}
        self.ids |= {given[key] for key in ("id", "name") if key in given}
        if tag == "a" and "href" in given:
            self.links.append(given["href"])
        if tag in FETCHED and FETCHED[tag] in given:
            self.fetched.append(given[FETCHED[tag]])


@pytest.fixture(scope="module")
def site(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    command = ["-m", "mkdocs", "build", "--strict", "--site-dir", str(folder)]
    # Without it the theme advertises on stderr.
    env = os.environ | {"NO_MKDOCS_2_WARNING": "1"}
    built = subprocess.run(
        [sys.executable, *command], cwd=ROOT, env=env, capture_output=True, text=True, timeout=300
    )
    # --quiet would hide warnings from --strict, too.
    told = [line for line in built.stderr.splitlines() if not line.startswith("INFO ")]
    assert (built.returncode, built.stdout, told) == (0, "", [])
    return folder


@pytest.fixture(scope="module")
def pages(site) -> dict[Path, Page]:
    return {path: Page(path.read_text()) for path in site.rglob("*.html")}


@pytest.mark.parametrize(
    ("page", "anchor"),
    [
        ("index.html", "three-uses"),
        ("start/tutorial.html", "two-methods"),
        ("reference/settings.html", "syntax"),
        ("reference/settings.html", "runtime-flower"),
        ("methods/extending.html", "one-round"),
        ("methods/slots.html", "the-slots"),
        ("api/method.html", "fedlocal.Method.train"),
        ("reference/conventions.html", "terms"),
        ("evidence/differences.html", "averaging"),
        ("deploy/deployment.html", "security"),
        ("deploy/files/compose.supernode.yaml", None),
        ("contributing/design/slots.html", "the-round"),
        ("evidence/speed.html", "seconds-of-a-round"),
        ("contributing/index.html", None),
        ("reference/changelog.html", "numerics"),
        ("api/simulate.html", "fedlocal.simulate"),
        ("api/simulate.html", "fedlocal.Result"),
        ("api/strategy.html", "fedlocal.Strategy"),
        ("api/pieces.html", "fedlocal.slots.Correction.end"),
        ("api/pieces.html", "fedlocal.slots.ParamSpec.named"),
        ("api/server.html", "fedlocal.slots.outer.OuterSGD"),
        ("api/compress.html", "fedlocal.slots.compress.TopK"),
        ("api/mixing.html", "fedlocal.slots.mixing.spectral_gap"),
        ("api/period.html", "fedlocal.slots.period.AdaComm"),
        ("api/steps.html", "fedlocal.slots.inner.CosineRate"),
        ("api/clock.html", "fedlocal.Pareto"),
        ("api/privacy.html", "fedlocal.ClientPrivacy"),
        ("api/losses.html", "fedlocal.LossContext"),
        ("api/data.html", "fedlocal.data.digits"),
        ("api/models.html", "fedlocal.models.mlp"),
        ("api/folders.html", "fedlocal.read_runs"),
    ],
)
def test_page(site, pages, page, anchor):
    assert (site / page).is_file()
    assert anchor is None or anchor in pages[site / page].ids


def test_every_strategy_is_on_exactly_one_page_of_a_family(site, pages):
    families = [page for path, page in pages.items() if path.match("api/strategies/*")]
    index = pages[site / "api/strategies.html"].links
    assert len(families) == len(API["families"]())
    for name in NAMES:
        assert sum(f"strategies.{name}.{name}" in page.ids for page in families) == 1, name
        assert any(link.endswith(f"#strategies.{name}") for link in index), name


def test_the_reference_shows_the_public_api_and_nothing_else(site, pages):
    reference = [page for path, page in pages.items() if path.is_relative_to(site / "api")]
    ours = ("fedlocal.", "strategies.", "partitions.")
    shown = {one for page in reference for one in page.ids if one.startswith(ours)}
    public = {*API["public_names"]()}
    # A name that a parent package exports too is shown once, under the shorter path.
    for name in public:
        *package, last = name.split(".")
        paths = {".".join([*package[:end], last]) for end in range(1, len(package) + 1)}
        assert len(paths & shown) == 1, name
    for name in shown - public:
        owner, _, member = name.rpartition(".")
        owner_name = owner.rpartition(".")[2]
        # A member of a public class, or a public function inside the file of the same name.
        assert owner in public and (owner_name[0].isupper() or member == owner_name), name


def test_no_page_of_the_reference_is_large(site):
    sizes = {path.name: path.stat().st_size for path in (site / "api").rglob("*.html")}
    assert {name: size for name, size in sizes.items() if size > 400_000} == {}


def test_arguments_from_an_internal_base_class_are_shown(site):
    assert "From the base class" in (site / "api/privacy.html").read_text()


def test_examples_are_included_and_can_be_downloaded(site, searched):
    assert '<span class="nc">HeteroFL</span>' in (site / "reference/gallery.html").read_text()
    assert [page for page, text in searched.items() if "--8&lt;--" in text] == []
    assert (site / "examples/lora.py").read_text() == (ROOT / "examples/lora.py").read_text()


def test_every_guarantee_is_explained(site):
    page = (site / "api/pieces.html").read_text()
    assert [one.name for one in Guarantee if f">{one.name}<" not in page] == []


def test_every_partition_is_in_the_reference(site, pages):
    # These two call code of the user and of flwr-datasets.
    schemes = {path.stem for path in (CONF / "partition").glob("*.yaml")} - {"own", "flwr"}
    partitions = pages[site / "api/partitions.html"].ids
    assert schemes and {f"partitions.{name}.{name}" for name in schemes} <= partitions


def test_examples_of_docstrings_are_code(site):
    page, prompt = (site / "api/partitions.html").read_text(), "&gt;&gt;&gt;"
    assert page.count(f'class="gp">{prompt}') == page.count(prompt) > 10
    assert not re.search(r"<blockquote>\s*<blockquote>", page)


def test_papers_of_strategies_are_links(site, pages):
    page = pages[site / "api/strategies/drift-correction.html"]
    assert "https://arxiv.org/abs/1912.12844" in page.links


@pytest.fixture(scope="module")
def searched(site) -> dict[str, str]:
    """The titles and text of each page in the search index, in lowercase."""
    texts: dict[str, str] = {}
    for entry in json.loads((site / "search/search_index.json").read_text())["docs"]:
        page = entry["location"].partition("#")[0]
        text = re.sub(r"<[^>]+>", " ", f"{entry['title']} {entry['text']}")
        texts[page] = f"{texts.get(page, '')} {' '.join(text.lower().split())}"
    return texts


@pytest.mark.parametrize(("page", "term"), [(page, term) for page in TERMS for term in TERMS[page]])
def test_a_search_for_a_standard_term_finds_its_page(searched, page, term):
    # The search matches the beginning of a word, so a plural counts too.
    assert re.search(rf"\b{re.escape(term.lower())}", searched[f"{page}.html"])


def test_a_search_for_a_symbol_finds_the_terms(site):
    # Tags count most; other words begin with these letters, too.
    index = json.loads((site / "search/search_index.json").read_text())
    tagged = [one["location"].partition("#")[0] for one in index["docs"] if "tags" in one]
    assert {*tagged} == {"reference/conventions.html"}


def test_the_menu_has_the_evidence_and_the_search_omits_pages_for_contributors(
    site, pages, searched
):
    menu = pages[site / "evidence/differences.html"].links
    assert {"speed.html", "reliability.html", "security.html", "../sweeps/sweep.html"} <= {*menu}
    assert [page for page in searched if page.startswith("contributing/")] == []


def test_links_lead_somewhere(site, pages):
    # The pages of a folder share the links of the menu.
    @cache
    def find_file(folder, name):
        target = (folder / unquote(name)).resolve()
        target = target / "index.html" if target.is_dir() else target
        return target if target.is_file() and target.is_relative_to(site.resolve()) else None

    for path, page in pages.items():
        for link in page.links:
            parts = urlsplit(link)
            if parts.scheme or parts.netloc or path.name == "404.html":
                continue
            target = find_file(path.parent, parts.path or path.name)
            assert target is not None, (path, link)
            if parts.fragment and target in pages:
                assert unquote(parts.fragment) in pages[target].ids, (path, link)


def test_nothing_is_fetched_from_elsewhere(pages):
    fetched = [(path.name, one) for path, page in pages.items() for one in page.fetched]
    assert fetched
    for name, one in fetched:
        assert one.startswith("data:image/") or not (
            urlsplit(one).scheme or urlsplit(one).netloc
        ), name


def test_style_sheets_fetch_nothing_from_elsewhere(site):
    sheets = list(site.rglob("*.css"))
    assert sheets
    for path in sheets:
        text = path.read_text()
        assert "url(http" not in text and "url(//" not in text and "@import" not in text, path
