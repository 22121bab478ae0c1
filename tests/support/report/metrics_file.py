"""The metrics.csv of a run that goes on."""

from pathlib import Path

from fedlocal.runs.callbacks import MetricsFile


def write_rounds(folder: Path, count: int) -> list[dict]:
    """Write so many rounds, and return their rows."""
    rows = [
        {"round": i, "local_steps": i, "train_loss": 1 / i, "test_loss": None, "uplink_bytes": i,
         "downlink_bytes": i, "sim_seconds": i / 2}
        for i in range(1, count + 1)
    ]  # fmt: skip
    with MetricsFile(folder / "metrics.csv") as file:
        for row in rows:
            file.log(row)
    return rows
