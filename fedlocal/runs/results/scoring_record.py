"""Store how a run's metrics interpret its outputs (`Scoring`), and warn if a resume changes it."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from fedlocal.migrations import FORMAT, upgrade
from fedlocal.objective.scoring.decision import Decision, Scoring, describe_scoring
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.run_layout import SCORING
from fedlocal.utils.files.writing import write_atomically
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


@dataclass(frozen=True)
class ScoringRecord:
    """The interpretation of the model's outputs by a run's metrics, and its first round.

    Attributes:
        scoring: The task type, whether outputs are logits or probabilities, and `ignore_index`.
        first_round: First round whose metrics use this scoring; above 1 if a resume changed it.
    """

    scoring: Scoring
    first_round: int = 1

    def to_dict(self) -> dict[str, Any]:
        """Return the summary's entry `scoring`."""
        return asdict(self.scoring) | {"first_round": self.first_round}

    def to_json(self) -> str:
        """Return the text that `read_scoring_record` reads."""
        return json.dumps({"format": FORMAT} | self.to_dict(), indent=1) + "\n"


def read_scoring_record(folder: Path) -> ScoringRecord | None:
    """Read from a run folder how its metrics interpret the model's outputs.

    Returns None if the file is missing.

    Raises:
        FileRefused: The file is damaged, or a later version has written it.
    """
    path = folder / SCORING
    if not path.is_file():
        return None
    with wrap_parse_errors(path, "the scoring of a run", "remove the file"):
        content = upgrade("scoring", json.loads(path.read_bytes()), path)
        scoring = Scoring(content["task"], content["outputs"], content["ignore_index"])
        return ScoringRecord(scoring, int(content["first_round"]))


def update_scoring_record(
    folder: Path, output_interpretation: Decision, completed_rounds: int
) -> ScoringRecord:
    """Write to a run folder how its metrics interpret the model's outputs, and return the record.

    If a run resumes after `completed_rounds` with another interpretation, this warns and records
    the first affected round.
    """
    stored = read_scoring_record(folder) if completed_rounds else None
    first_round = min(stored.first_round, completed_rounds + 1) if stored else 1
    if completed_rounds and (change := _describe_scoring_change(stored, output_interpretation)):
        first_round = completed_rounds + 1
        log.warning(
            "%s: the scores change from round %d on, because %s. Earlier rounds keep their scores,"
            " which a goal and the best round still use; run again in a new folder to correct them",
            folder,
            first_round,
            change,
        )
    record = ScoringRecord(output_interpretation.scoring, first_round)
    write_atomically(folder / SCORING, record.to_json())
    return record


def warn_of_outdated_scoring(folder: Path, output_interpretation: Decision) -> None:
    """Warn if a finished run's stored metrics interpreted the model's outputs differently."""
    if change := _describe_scoring_change(read_scoring_record(folder), output_interpretation):
        log.warning(
            "%s is finished and keeps its scores, although %s; run again in a new folder",
            folder,
            change,
        )


def _describe_scoring_change(
    stored_record: ScoringRecord | None, output_interpretation: Decision
) -> str:
    """Describe how the metrics' interpretation of model outputs has changed; "" if it has not."""
    scoring = output_interpretation.scoring
    if stored_record is None or stored_record.scoring == scoring:
        return ""
    was = describe_scoring(stored_record.scoring)
    return f"the scoring is now {describe_scoring(scoring)}, and was {was}"
