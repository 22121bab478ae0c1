"""Random validation windows of a text overlap its training windows."""

import pytest

from fedlocal.builders.run import build
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError

pytestmark = pytest.mark.extended


def test_validation_windows_of_a_text_get_a_warning_or_are_refused(tmp_path, caplog):
    (tmp_path / "a.txt").write_text("to be or not to be " * 40)
    line = f"dataset=text dataset.path={tmp_path}/a.txt dataset.speakers=false partition=iid K=2"
    line += " dataset.sequence_length=20 dataset.validation_fraction=0.2"
    build(compose(line).cfg)
    assert "dataset.validation_fraction holds out random windows" in caplog.text
    with pytest.raises(ConfigError, match=r"overlap the training .*accept=\[seen_examples]"):
        build(compose(f"{line} dataset.stride=1").cfg)
