"""`fedlocal-cite`, and the BibTeX that it prints against what the strategies' files say."""

import ast
import inspect
import re
import sys
import unicodedata
from importlib.metadata import version
from pathlib import Path

import bibtexparser
import pytest
import yaml
from hydra.utils import get_object
from pylatexenc.latex2text import LatexNodes2Text

from fedlocal.cli.cite import cite, main, read_citable_option_targets
from tests.support.paths import ROOT
from tests.support.strategies_in_conf import ALIASES, FILES, NAMES, SETTINGS

REFERENCES = bibtexparser.parse_file(str(ROOT / "strategies/references.bib"))
TARGETS = read_citable_option_targets()
RULES = [name for name in TARGETS if name not in FILES]
REQUIRED = {"inproceedings": {"booktitle"}, "article": {"journal"}, "misc": {"howpublished"}}
LATEX = LatexNodes2Text()


def plain(text: str) -> str:
    """Without LaTeX, accents and line breaks."""
    unaccented = unicodedata.normalize("NFKD", LATEX.latex_to_text(text))
    return " ".join("".join(c for c in unaccented if not unicodedata.combining(c)).split())


def parsed(*names: str) -> list:
    library = bibtexparser.parse_string("\n".join(cite(list(names))))
    assert not library.failed_blocks
    return library.entries


def sources(name: str) -> str:
    """The lines that name its papers, of its file or of the class of an attack or a loss."""
    target = get_object(TARGETS[name])
    if "attacks" in target.__module__ or target.__module__.startswith("fedlocal.objective."):
        return plain(inspect.getdoc(target))
    text = Path(inspect.getfile(inspect.unwrap(target))).read_text()
    lines = (ast.get_docstring(ast.parse(text)) or "").splitlines()
    # Those set in, if there are others.
    return plain("\n".join([line for line in lines if line.startswith("    ")] or lines))


@pytest.mark.extended
def test_the_file_is_bibtex_with_keys_of_its_own():
    # Blocks that cannot be read, keys given twice, fields given twice.
    assert not REFERENCES.failed_blocks
    for entry in REFERENCES.entries:
        fields = set(entry.fields_dict)
        assert {"strategies", "author", "title", "year"} | REQUIRED[entry.entry_type] <= fields
        first = plain(entry["author"].split(",")[0]).split()[0].lower()
        # Users' papers cite a key, so it keeps the year of the preprint.
        key = re.fullmatch(rf"{first}(\d{{4}})[a-z]+", entry.key)
        assert key and key[1] <= entry["year"], entry.key


def test_every_entry_belongs_to_strategies_that_there_are():
    for entry in REFERENCES.entries:
        assert set(entry["strategies"].split(", ")) <= {*NAMES, *ALIASES, *SETTINGS}, entry.key


@pytest.mark.extended
@pytest.mark.parametrize("name", SETTINGS)
def test_entries_of_settings_are_those_of_their_file(name):
    (entry,) = parsed(name)
    assert entry["url"] in FILES[name]


# Attacks that are nobody's.
PLAIN = ("gaussian", "label_flip", "sign_flip")


@pytest.mark.extended
@pytest.mark.parametrize("name", [name for name in (*NAMES, *ALIASES, *RULES) if name not in PLAIN])
def test_entries_say_what_the_strategy_says(name):
    said, entries = sources(name), parsed(name)
    assert {e["url"] for e in entries if "url" in e} == set(
        re.findall(r"https://\S+[^\s,.)]", said)
    )
    for entry in entries:
        assert "strategies" not in entry
        assert entry["year"] in said
        title = plain(entry["title"])
        # A strategy may name a paper in short.
        assert title.split(":")[0] in said or " ".join(title.split()[:3]) in said
        surnames = [plain(author.split(",")[0]) for author in entry["author"].split(" and ")]
        assert all(surname in said for surname in surnames) or f"{surnames[0]} et al" in said


@pytest.mark.extended
def test_each_entry_once_in_the_order_of_the_names():
    keys = [entry.key for entry in parsed("async_local_sgd", "vrl_sgd", "local_sgd")]
    assert keys == ["stich2019local", "liang2019vrlsgd", "yu2019parallel"]


@pytest.mark.smoke
def test_the_project_itself(capsys):
    main(["fedlocal"])
    (entry,) = bibtexparser.parse_string(capsys.readouterr().out).entries
    about = yaml.safe_load((ROOT / "CITATION.cff").read_text())
    assert entry["title"].replace("{", "").replace("}", "") == about["title"]
    assert entry["author"] == f"{{{about['authors'][0]['name']}}}"
    assert version("fedlocal") == about["version"]
    assert entry["note"].partition(", commit ")[0] == f"Version {about['version']}"


def test_without_a_name_it_lists(capsys):
    main([])
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert [name for name, *_ in lines] == sorted([*NAMES, *ALIASES, *SETTINGS]) + RULES
    assert ["choco_sgd", "koloskova2019choco", "koloskova2020decentralized"] in lines


def test_an_unknown_name_is_refused_with_the_nearest(capsys):
    with pytest.raises(SystemExit) as stopped:
        main(["vrlsgd"])
    assert stopped.value.code == 2
    assert capsys.readouterr().err == (
        "fedlocal-cite: there is no strategy 'vrlsgd' (did you mean vrl_sgd?); fedlocal-cite"
        " without a name lists all\n"
    )


def test_a_strategy_without_an_entry_is_listed_and_refused(tmp_path, monkeypatch, capsys):
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine/__init__.py").write_text("raise AssertionError('imported')")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(
        "fedlocal.cli.cite.read_citable_option_targets", lambda: {"own": "mine.own"}
    )
    main([])
    assert capsys.readouterr().out == "own  no entry\n"
    with pytest.raises(ValueError, match=r"own has no entry in mine/references\.bib; add one"):
        cite(["own"])


@pytest.mark.extended
def test_it_is_installed_and_does_not_wait_for_torch(shell):
    told = shell("vrl_sgd", command="fedlocal-cite")
    assert (told.code, told.err) == (0, "") and told.out.startswith("@misc{liang2019vrlsgd,")
    source = (
        "import sys; from fedlocal.cli.cite import main; main(['vrl_sgd']); assert 'torch' not in"
    )
    assert shell("-c", f"{source} sys.modules", command=Path(sys.executable).name).code == 0
