"""The page in a browser: what was really drawn, on a phone and in print."""

import html
import json
import re
import shutil
import subprocess
import sys

import pytest

from fedlocal.report.command import main as report
from fedlocal.utils.text import escape_control_characters
from partitions import Partition
from tests.support.report.drawing import no_drawing, skip_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import run_folder
from tests.support.report.texts import TEXTS

pytestmark = pytest.mark.integration

BROWSERS = ("chromium", "chromium-browser", "google-chrome")
FLAGS = (
    "--headless --no-sandbox --disable-gpu --disable-quic --no-first-run --disable-sync"
    " --disable-background-networking --disable-component-update --virtual-time-budget=10000"
    " --allow-file-access-from-files --hide-scrollbars"
).split()
PHONE, A4 = 375, 718
# Shows pages side by side as wide as a phone, then as they are printed, and keeps of each the
# document without its scripts, its text, its errors and what it needs of either width.
FRAMES = """<!doctype html><meta charset="utf-8"><body><script>
const wait = (time) => new Promise((done) => setTimeout(done, time));
const show = async (src) => {
  const frame = document.createElement("iframe");
  Object.assign(frame, { src, width: PHONE, height: 800 });
  const loaded = new Promise((done) => { frame.onload = done; });
  document.body.append(frame);
  await loaded;
  await wait(1000);
  const root = frame.contentDocument.documentElement;
  const widths = [root.scrollWidth];
  for (const sheet of frame.contentDocument.styleSheets) {
    for (const rule of sheet.cssRules) if (rule.media) rule.media.mediaText = "all";
  }
  frame.width = A4;
  await wait(500);
  widths.push(root.scrollWidth);
  root.querySelectorAll("script").forEach((script) => script.remove());
  const { error = "", names = "" } = root.dataset;
  return { html: root.outerHTML, text: root.textContent, error, names, widths };
};
Promise.all(PAGES.map(show)).then((found) => {
  document.body.replaceChildren(
    Object.assign(document.createElement("pre"), { textContent: JSON.stringify(found) }));
});
</script></body>"""
LISTENER = """<head><script>
for (const kind of ["error", "unhandledrejection"]) {
  addEventListener(kind, (event) => {
    document.documentElement.dataset.error = event.message ?? event.reason;
  });
}
</script>"""


def page_of(*arguments, script=""):
    """Write the page of a report, with a script that uses it."""
    report([str(argument) for argument in arguments] + ["--html"])
    folder = arguments[0] if "--out" not in arguments else arguments[-1]
    page = folder / "report.html"
    text = page.read_text().replace("<head>", LISTENER, 1)
    page.write_text(text.replace("</body>", f"<script>{script}</script></body>"))
    return page


def section(text: str, name: str) -> str:
    return text.split(f'<section id="{name}"')[1].split("</section>")[0]


def points_of_lines(part: str) -> list[int]:
    """Number of points of each line that is drawn; the edge of a band has none."""
    lines = re.findall(r'class="js-line"[^>]* d="([^"]*)"[^>]*stroke-width: (\d)', part)
    return [len(re.findall("[MLHV]", path)) for path, width in lines if width != "0"]


def a_sweep(folder):
    grid = [(k, h, s) for k in (2, 3) for h in (5, 10) for s in (0, 1)]
    for number, (clients, steps, seed) in enumerate(grid):
        run_folder(
            folder / str(number), f"K={clients}", f"H={steps}", f"seed={seed}",
            accuracies=(0.1, 0.33, 0.4, 0.8 + clients / 100 + seed / 50, 0.3),
            partition=Partition([[c, c + 1] for c in range(clients)]), labels=[0, 1, 0, 1],
            config={"strategy": {"_target_": "strategies.d_pasgd", "graph": "ring"}},
            columns={f"client_accuracy_{kind}": (0.5,) * 5 for kind in ("mean", "p10", "p90")},
        )  # fmt: skip
    return page_of(folder)


def a_single_run_without_an_accuracy(folder):
    run = run_folder(folder / "0", accuracies=(None, None))
    metrics = run / "metrics.csv"
    metrics.write_text(metrics.read_text().replace(",,,", ",0.5,,"))
    return page_of(run)


def another_axis(folder):
    for number, clients in enumerate((2, 3, 4)):
        run_folder(folder / str(number), f"K={clients}", accuracies=(0.5, None, 0.9, 0.8))
    script = """
      const menu = document.querySelector("#curves select");
      const change = (one) => one.dispatchEvent(new Event("change", { bubbles: true }));
      const wanted = "test loss against simulated seconds";
      menu.value = [...menu.options].find((one) => one.text === wanted).value;
      change(menu);
      for (const name of ["xaxis", "yaxis"]) document.querySelector(`[name=${name}]`).click();
      for (const line of [0, 2]) document.querySelector(`.lines [value="${line}-0"]`).click();
    """
    return page_of(folder, script=script)


MARKUP = (
    *TEXTS,
    "<img src=x onerror=\"document.documentElement.dataset.error = 'ran'\">",
    "</script><script>document.documentElement.dataset.error = 'ran'</script>",
    "%{y} {{ 7 * 7 }} {% raw %} <br> <a href='https://example.invalid'>a</a> &lt; &#39;",
)


def texts_like_markup(folder):
    for number, text in enumerate(MARKUP):
        path = run_folder(folder / f"{number}", f"K={number % 2 + 2}") / "summary.json"
        summary = json.loads(path.read_text())
        summary["config"]["own"] = {"_note_": text}
        summary["overrides"].append(f"+own._note_='{text}'")
        path.write_text(json.dumps(summary))
    # The names beside the pointer are written as those of a legend.
    script = """
      const chart = document.querySelector(".chart");
      Plotly.relayout(chart, { showlegend: true, height: 9000 }).then(() => {
        document.documentElement.dataset.names = chart.textContent;
        Plotly.relayout(chart, { showlegend: false, height: 380 });
      });
    """
    return page_of(folder, script=script)


def another_clock(folder):
    run_folder(folder / "runs/a", "K=2")
    run_folder(folder / "runs/b", "K=3", clock_decided="a deadline decided")
    return page_of(folder / "runs", "--latency", "1s", "--out", folder / "out")


PAGES = (
    a_sweep,
    a_single_run_without_an_accuracy,
    another_axis,
    texts_like_markup,
    another_clock,
)


@pytest.fixture(scope="module")
def drawn(tmp_path_factory):
    """What one browser says of all pages after their scripts have run."""
    browser = next((found for name in BROWSERS if (found := shutil.which(name))), None)
    if browser is None:
        pytest.skip(f"needs a browser, one of {', '.join(BROWSERS)}: apt-get install chromium")
    place = tmp_path_factory.mktemp("pages")
    with pytest.MonkeyPatch.context() as patch:
        skip_drawing(patch)
        pages = [make(place / make.__name__).as_uri() for make in PAGES]
    script = FRAMES.replace("PAGES", json.dumps(pages))
    script = script.replace("PHONE", str(PHONE)).replace("A4", str(A4))
    (place / "frames.html").write_text(script)
    command = [browser, *FLAGS, f"--user-data-dir={place / 'profile'}", "--dump-dom"]
    done = subprocess.run(
        [*command, (place / "frames.html").as_uri()], capture_output=True, timeout=100
    )
    (found,) = re.findall("<pre>(.*?)</pre>", done.stdout.decode(), re.DOTALL)
    return dict(zip(PAGES, json.loads(html.unescape(found)), strict=True))


def test_every_page_is_drawn_without_an_error_and_fits_a_phone_and_paper(drawn):
    for make, found in drawn.items():
        assert found["error"] == "" and "main-svg" in found["html"], make
        assert found["widths"] == [PHONE, A4], make


def test_a_sweep_has_everything_in_it(drawn):
    text = drawn[a_sweep]["html"]
    # Four settings in two charts.
    assert points_of_lines(section(text, "curves")) == [5] * 8
    assert len(re.findall('class="js-fill"', section(text, "curves"))) == 8
    assert "8 runs, 4 configurations" in text
    assert "one standard deviation" in section(text, "curves")
    assert "with the test accuracy of a column" in section(text, "target")
    assert "0.790" not in section(text, "heat") and "0.300" in section(text, "heat")
    for name in ("partitions", "graphs"):
        assert "main-svg" in section(text, name)
    assert "fraction of the row client's" in section(text, "partitions")
    assert "spectral gap" in section(text, "graphs")
    assert len(re.findall("<tr[ >]", section(text, "groups"))) == 1 + 4
    assert len(re.findall("<tr>", section(text, "runs"))) == 1 + 8


def test_a_single_run_without_an_accuracy_has_what_there_is(drawn):
    text = drawn[a_single_run_without_an_accuracy]["html"]
    assert points_of_lines(section(text, "curves")) == [2]
    assert re.findall('<section id="(.*?)"', text) == ["groups", "curves", "runs"]


def test_menus_choose_metric_axis_scale_and_lines(drawn):
    first, second = section(drawn[another_axis]["html"], "curves").split("</figure>")[:2]
    # Two of three lines, in both charts.
    assert points_of_lines(first) == points_of_lines(second) == [3, 3]
    assert "simulated seconds</text>" in first and "test loss</text>" in first
    assert "local steps</text>" in second and "train loss</text>" in second


def test_texts_are_shown_as_they_were_typed(drawn):
    found = drawn[texts_like_markup]
    assert not re.search("<img|<b>|<a [^>]*example", found["html"])
    names = ("curves", "target", "groups", "runs")
    parts = [re.sub("<[^>]*>", "", section(found["html"], name)) for name in names]
    for part in (*map(html.unescape, parts), found["names"]):
        shown = "".join(part.split())
        assert [
            one
            for one in map(escape_control_characters, MARKUP)
            if "".join(one.split()) not in shown
        ] == []


def test_another_clock_is_said_on_the_page(drawn):
    text = drawn[another_clock]["text"]
    assert "instead of the runs' own" in text and "a deadline decided (in b)" in text


@pytest.mark.usefixtures("no_drawing")
def test_the_page_fetches_nothing(tmp_path):
    run_folder(tmp_path / "0")
    page = page_of(tmp_path).read_text()
    own = re.sub(r"<script>\s*/\*\*\s*\* plotly\.js.*?</script>", "", page, flags=re.DOTALL)
    assert len(own) < 100_000 < len(page)
    assert not re.search(r"""(src|href|url|import)\s*[=(]\s*["']?(https?:)?//""", own)
    # And the browser sees to it.
    assert "default-src 'none'; script-src 'unsafe-inline';" in own


@pytest.mark.usefixtures("no_drawing")
def test_without_plotly_the_extra_is_named(tmp_path, monkeypatch, capsys):
    run_folder(tmp_path / "0")
    monkeypatch.setitem(sys.modules, "plotly", None)
    with pytest.raises(SystemExit) as stop:
        report([str(tmp_path), "--html"])
    assert stop.value.code == 2
    err = capsys.readouterr().err
    assert err == "fedlocal-report: --html needs plotly: uv pip install 'fedlocal[report]'\n"
    report([str(tmp_path)])


@pytest.mark.parametrize(
    ("option", "value", "said"),
    [
        ("--target", "90", "--target must be a fraction in (0, 1], got 90; 0.9 is 90 %"),
        ("--heat", "K,H", "the keys that differ are none"),
        ("--metric", "accuracy", "--metric must be one of round, local_steps, train_loss"),
        ("--latency", "5", "'5' is not a time"),
    ],
)
def test_an_option_that_does_not_fit_is_refused_in_a_line(tmp_path, capsys, option, value, said):
    run_folder(tmp_path / "0")
    before = {path.name for path in tmp_path.iterdir()}
    with pytest.raises(SystemExit) as stop:
        report([str(tmp_path), option, value])
    out, err = capsys.readouterr()
    assert (stop.value.code, out, err.count("\n")) == (2, "", 1) and said in err
    assert {path.name for path in tmp_path.iterdir()} == before


def test_a_target_needs_a_test_accuracy(tmp_path, capsys):
    run_folder(tmp_path / "0", accuracies=(None,))
    with pytest.raises(SystemExit):
        report([str(tmp_path), "--target", "0.9"])
    assert "--target needs a test accuracy" in capsys.readouterr().err
