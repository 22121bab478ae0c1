import pytest


@pytest.fixture
def saved(tmp_path):
    """Writes a frame as a CSV file below the test's folder, and returns its path."""

    def save(frame, name="table.csv"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        frame.to_csv(tmp_path / name, index=False)
        return tmp_path / name

    return save
