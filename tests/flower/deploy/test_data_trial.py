"""`doctor` prints the shape, range and mean of a site's inputs."""

from itertools import count

import pytest
import torch
from PIL import Image

from fedlocal.data.loaders.nodes import input_summary
from fedlocal.flower.deploy import checks
from tests.support.flower.site_files import write_function
from tests.support.paths import ROOT

STREAM = "Rows([(torch.tensor([0.0, 255.0]), k % 2) for k in range(300)])"


def describe(folder, result):
    return checks.check_local_data({"data": write_function(folder, f"return {result}")})


def test_the_manual_shows_the_line_of_a_frame(tmp_path):
    line = describe(tmp_path, "frame(['age', 'dose', 'pulse'])")
    assert f"data: {line}\n" in (ROOT / "docs/deploy/site-data.md").read_text()


@pytest.mark.extended
@pytest.mark.parametrize(("seconds", "size"), [(0, 256), (2, 3)])
def test_a_stream_is_sampled_for_a_limited_time(tmp_path, monkeypatch, seconds, size):
    monkeypatch.setattr(input_summary, "monotonic", count(0, seconds).__next__)
    assert describe(tmp_path, STREAM).endswith(f"0 to 255 with mean 127.5 (sample of {size})")


def test_a_large_tensor_is_sampled():
    x = torch.tensor([1.0, 3.0]).expand(10**11, 2)
    assert "from 1 to 3 with mean 2 (sample of" in input_summary.format_input_statistics(x)


def test_each_tensor_of_a_structured_batch_is_shown(tmp_path):
    rows = "Rows([(torch.ones(1, 3), 0), (torch.full((2, 3), 4.0), 1)])"
    assert describe(tmp_path, f"DataLoader({rows}, 2, collate_fn=pad)").endswith(
        "[1, 1, 3] to [1, 2, 3] from 1 to 4 with mean 3, and [1] from 0 to 1 with mean 0.5"
    )


@pytest.mark.parametrize("width", [8, 16])
def test_images_keep_their_range_whatever_their_sizes(tmp_path, width):
    for name, size in (("a", 8), ("b", width)):
        (tmp_path / name).mkdir()
        image = Image.new("RGB", (size, 8))
        image.paste("white", (0, 0, size, 4))
        image.save(tmp_path / name / "0.png")
    assert "inputs from -2.118 to 2.64 with mean 0.22" in checks.check_local_data(
        {"data": str(tmp_path)}
    )
