"""`accept` lifts a refusal by its name, for one block or one run."""

import re

import pytest

import fedlocal
from fedlocal import accept
from fedlocal.utils.deviations import DEVIATIONS, refuse_deviation
from tests.support.paths import ROOT


def test_only_the_named_deviation_is_accepted_and_only_within_the_block(caplog):
    with accept("copies"):
        refuse_deviation("copies", "rows count twice")
        with pytest.raises(ValueError, match=r"no test\. .* accept=\[partial_data]"):
            refuse_deviation("partial_data", "no test")
    with pytest.raises(ValueError, match="rows count twice"):
        refuse_deviation("copies", "rows count twice")
    assert caplog.messages == ["rows count twice (accepted)"]


def test_the_manual_describes_each_name():
    page = (ROOT / "docs/reference/model-checks.md").read_text(encoding="utf-8")
    section = page.partition("## Accepted deviations")[2].partition("\n## ")[0]
    assert re.findall(r"(?m)^\| `(\w+)`", section) == [*DEVIATIONS]


@pytest.mark.extended
def test_an_unknown_name_is_refused(cli):
    assert "did you mean copies" in cli("accept=[copy]").refused.replace("'", "")


@pytest.mark.extended
def test_a_resume_takes_the_encoding_and_accepted_names(cli, here):
    rows = "".join(f"{at / 7},{('Süd', 'süd')[at % 2]}\n" for at in range(40))
    (here / "t.csv").write_text(f"size,label\n{rows}", encoding="utf-8")
    given = "dataset=csv dataset.path=t.csv K=2 partition=iid H=1 checkpoint.keep=true".split()
    assert "accept=[similar_names]" in cli(*given).refused
    assert cli(*given, "rounds=1", "accept=[similar_names]", "hydra.run.dir=run").code == 0
    (here / "t.csv").write_text(f"size,label\n{rows}", encoding="cp1252")
    assert "line 2: not text in utf-8" in cli("resume=run", "rounds=2").refused
    assert cli("resume=run", "rounds=2", "dataset.encoding=cp1251").code == 2
    assert cli("resume=run", "rounds=2", "dataset.encoding=cp1252").code == 0
    assert len(fedlocal.read_checkpoint("run").history) == 2
