"""Keep the updates of the current round on disk until a checkpoint contains them.

A node holds only the two latest states of a client, but a fast client makes several exchanges in
one round. A resumed server therefore takes that round's updates from here instead of asking again.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.migrations import FORMAT, upgrade
from fedlocal.rounds.run_state import RoundPlan, RunState
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.run_layout import UPDATE_PREFIX
from fedlocal.utils.files.writing import fsync_folder, write_atomically


@dataclass(frozen=True)
class UpdateStore:
    """Keeps the client updates of an asynchronous run's current round on disk.

    A checkpoint is saved after every round. A server that restarts in the middle of a round reads
    that round's updates from here instead of requesting them again.

    Attributes:
        folder: The checkpoint's folder, which also holds the update files.
    """

    folder: Path

    def save(self, state: RunState, plan: RoundPlan, payloads: Mapping[int, bytes]) -> None:
        """Store the payloads of a plan's members durably, and remove those of earlier rounds."""
        arrays: dict[str, Any] = {
            str(client): np.frombuffer(data, np.uint8) for client, data in payloads.items()
        }
        self.folder.mkdir(exist_ok=True)
        file = self.locate(state, plan)
        write_atomically(file, lambda path: np.savez(path, format=FORMAT, **arrays))
        # This also makes the last checkpoint durable, which replaces the earlier updates.
        fsync_folder(self.folder)
        for other in self.folder.glob(f"{UPDATE_PREFIX}*"):
            if not other.name.startswith(_format_update_file_prefix(state)):
                other.unlink()

    def load(self, state: RunState, plan: RoundPlan) -> dict[int, bytes]:
        """Return the payloads of a plan's members; raise FileRefused if any is not stored."""
        file = self.locate(state, plan)
        with (
            wrap_parse_errors(file, "stored updates"),
            file.open("rb") as raw,
            np.load(raw) as archive,
        ):
            updates = upgrade("updates", {**archive, "format": int(archive["format"])}, file)
            return {client: updates[str(client)].tobytes() for client in plan.members.tolist()}

    def locate(self, state: RunState, plan: RoundPlan) -> Path:
        """Return the file of a plan's updates."""
        name = f"{_format_update_file_prefix(state)}{plan.members[0]}-{plan.round_index}.npz"
        return self.folder / name

    def clear(self) -> None:
        """Remove all updates."""
        for file in self.folder.glob(f"{UPDATE_PREFIX}*"):
            file.unlink()


def _format_update_file_prefix(state: RunState) -> str:
    """Return the file name prefix of the updates in the server's current round."""
    # The state of a request has the request's index in place of the server's round.
    index = state.in_flight.exchanges // len(state.clients.counted)
    return f"{UPDATE_PREFIX}{state.clients.run}-{index}-"
