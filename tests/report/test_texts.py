"""What people type is read back from every file and from the terminal as it was typed."""

import io
import json
from xml.etree import ElementTree

import pandas as pd
import pytest
from markdown import markdown
from markdown_it import MarkdownIt
from matplotlib import rc_context
from matplotlib.figure import Figure
from pylatexenc.latex2text import LatexNodes2Text
from rich.console import Console

from fedlocal.report.command import main as report
from fedlocal.report.folder import record_requested_file
from fedlocal.utils import text as escaping
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import run_folder
from tests.support.report.texts import TEXTS

pytestmark = pytest.mark.extended


def read_terminal(text):
    console = Console(file=io.StringIO(), width=1000)
    console.print(escaping.escape_rich(text))
    return console.file.getvalue().rstrip("\n")


def cells(markdown):
    """Texts of the cells of a Markdown table; none may be anything but text."""
    tokens = MarkdownIt("commonmark").enable(["table", "strikethrough"]).parse(markdown)
    inline = [token for token in tokens if token.type == "inline"]
    assert all(part.type.startswith("text") for cell in inline for part in cell.children)
    return ["".join(part.content for part in cell.children) for cell in inline]


def read_markdown(text):
    return cells(f"| a |\n|:--|\n| {escaping.escape_markdown(text)} |\n")[1]


def read_python_markdown(text):
    page = markdown(f"| a |\n|:--|\n| {escaping.escape_markdown(text)} |\n", extensions=["tables"])
    (cell,) = ElementTree.fromstring(page).iter("td")
    assert not len(cell)
    return cell.text


def test_the_renderer_of_mkdocs_shows_texts_as_they_were_typed():
    for text in (*TEXTS, "<script>a</script>", "R&D ~$5 &amp;"):
        assert (
            read_python_markdown(text)
            == read_markdown(text)
            == escaping.escape_control_characters(text)
        )


def read_latex(text):
    found = LatexNodes2Text(strict_latex_spaces=True).latex_to_text(escaping.escape_latex(text))
    # It takes \textasciicircum for the accent.
    return found.replace("\u02c6", "^")


def read_figure(text):
    figure, file = Figure(), io.StringIO()
    figure.text(0, 0, escaping.escape_matplotlib(text))
    with rc_context({"svg.fonttype": "none"}):
        figure.savefig(file, format="svg")
    (found,) = ElementTree.fromstring(file.getvalue()).iter("{http://www.w3.org/2000/svg}text")
    # It draws pixels without a warning, too.
    figure.savefig(io.BytesIO(), format="png")
    return "".join(found.itertext())


def read_csv(text):
    file = io.BytesIO()
    pd.DataFrame({"a": [escaping.escape_csv_cell(text)], "b": [-0.5]}).to_csv(file, index=False)
    (cell,) = pd.read_csv(io.BytesIO(file.getvalue()))["a"]
    assert cell[0] not in "=+-@"
    return cell.removeprefix("'") if text[0] in "=+-@" else cell


def test_texts_are_read_back_as_they_were_typed():
    for text in TEXTS:
        shown = escaping.escape_control_characters(text)
        assert shown.isprintable(), shown
        assert read_terminal(text) == read_markdown(text) == read_latex(text) == shown
        assert read_figure(text) == shown.replace("漢字", r"\u6f22\u5b57")
        assert read_csv(text) == text.encode(errors="backslashreplace").decode()


def test_a_report_has_them_in_every_file_and_on_the_terminal(tmp_path, capsys):
    for number, text in enumerate(TEXTS):
        path = run_folder(tmp_path / f"runs/{number}", f"K={number % 2 + 2}") / "summary.json"
        summary = json.loads(path.read_text())
        summary["config"]["own"] = {"_note_": text}
        summary["overrides"].append(f"+own._note_='{text}'")
        path.write_text(json.dumps(summary))
    figure = tmp_path / "a.svg"
    report([str(tmp_path / "runs"), "--out", str(tmp_path), "--figure", str(figure)])
    assert (tmp_path / "heat.png").exists()
    printed = "".join(capsys.readouterr().out.split())
    drawn = "".join("".join(ElementTree.parse(figure).getroot().itertext()).split())
    shown = [escaping.escape_control_characters(text) for text in TEXTS]
    for name in ("summary", "groups"):
        assert {"_note_", *shown} <= set(cells((tmp_path / f"{name}.md").read_text()))
        tex = LatexNodes2Text(strict_latex_spaces=True).latex_to_text(
            (tmp_path / f"{name}.tex").read_text()
        )
        column = pd.read_csv(tmp_path / f"{name}.csv")["own._note_"]
        assert column.tolist() == [escaping.escape_csv_cell(text) for text in TEXTS]
        assert all(text.replace("^", "\u02c6") in tex for text in shown)
    for text in ("".join(text.split()) for text in shown):
        # The table folds long ones.
        assert text in printed or len(text) > 50
        assert text.replace("漢字", r"\u6f22\u5b57") in drawn


@pytest.mark.usefixtures("no_drawing")
def test_a_report_removes_the_optional_files_of_an_earlier_one(tmp_path):
    run_folder(tmp_path / "runs/0")
    stale = [tmp_path / name for name in ("by_client.csv", "roc.png", "calibration.png")]
    for path in stale:
        path.touch()
        record_requested_file(tmp_path, path)
    report([str(tmp_path / "runs"), "--out", str(tmp_path)])
    assert not any(path.exists() for path in stale)
