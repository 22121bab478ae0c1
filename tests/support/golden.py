"""Compare a run with its golden file."""

import json
import os
from pathlib import Path

import pytest


def check_golden(folder: Path, name: str, found: dict[str, list[float]]) -> None:
    path = folder / f"{name}.json"
    if os.environ.get("WRITE_GOLDEN"):
        path.write_text(json.dumps(found, indent=1) + "\n")
    if not path.exists():
        pytest.fail(
            f"there is no tests/golden/{path.name}; write it with"
            f" WRITE_GOLDEN=1 uv run pytest tests/golden/test_golden.py -k {name}"
        )
    expected = json.loads(path.read_text())
    assert found.keys() == expected.keys()
    for key, values in expected.items():
        assert found[key] == pytest.approx(values, rel=1e-10, abs=1e-13), key
