"""Tracker for Weights & Biases: one run per job, one group per sweep."""

import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Any, ClassVar, Literal

from fedlocal.migrations.outputs import migrate_wandb_row, read_last_wandb_round
from fedlocal.tracking.tracker import (
    is_restricted,
    load_tracker_run_id,
    read_metrics_before_resume,
    save_tracker_run_id,
)
from fedlocal.tracking.wandb_sharing import (
    LOGGED_ROUND,
    WandbHistoryWriter,
    detach_open_wandb_runs,
    has_open_wandb_runs,
)
from fedlocal.utils.files.run_layout import ADAPTER, MODEL, PARTITION
from fedlocal.utils.run_warnings import warn
from fedlocal.utils.user_code import read_signature

SECONDS_TO_CONNECT = 10
# Characters that W&B does not accept in the name of a project.
FORBIDDEN_CHARACTERS = "/\\#?%:"
MAX_TAG_LENGTH = 64
ARTIFACT_FILES = {"partition": PARTITION, "model": MODEL}

# Sizes in W&B's log, which has the LevelDB format: file header, block, fragment header.
FILE_HEADER_BYTES = 7
BLOCK_BYTES = 1 << 15
FRAGMENT_HEADER_BYTES = 7
# Fragment types that end a record: FULL and LAST.
FINAL_FRAGMENT_TYPES = (1, 4)


@dataclass
class WandbTracker:
    """Tracker that sends config, metrics, summary and files to W&B.

    The tracker fails immediately without an API key, and after ten seconds without a network.

    Attributes:
        project: Name of the project. None uses `WANDB_PROJECT`, or "fedlocal" if that is not set.
        mode: "online", "offline" (kept in the run's folder until `wandb sync`) or "disabled".
            If `WANDB_MODE` is set, it replaces "online".
        entity: User or team. None uses the default entity of the API key.
        name: Name of the run. None uses the key `name`, or else `WANDB_NAME`, or else the job's
            overrides: in a sweep, those that vary.
        tags: Tags of the run; without any, those of `WANDB_TAGS`. A tag that W&B does not accept
            is skipped with a warning.
        artifacts: Whether to send the partition and the final model.
    """

    project: str | None = None
    mode: Literal["online", "offline", "disabled"] = "online"
    entity: str | None = None
    name: str | None = None
    tags: list[str] = field(default_factory=list[str])
    artifacts: bool = True
    title: ClassVar[str] = "W&B"
    _run: Any = field(default=None, init=False)
    _folder: Path = field(default=Path(), init=False)
    _is_restricted: bool = field(default=False, init=False)
    _history: Any = field(default=None, init=False)

    def __post_init__(self) -> None:
        """Raise ValueError for an unknown mode or an impossible name of a project."""
        if self.mode not in ("online", "offline", "disabled"):
            raise ValueError(
                f"tracking.mode must be online, offline or disabled, got {self.mode!r}"
            )
        if self.project is not None and (
            not self.project or set(self.project) & set(FORBIDDEN_CHARACTERS)
        ):
            raise ValueError(
                f"tracking.project must be a name without {' '.join(FORBIDDEN_CHARACTERS)}, got"
                f" {self.project!r}; the team goes into tracking.entity"
            )

    def start(
        self, folder: Path, config: dict[str, Any], name: str, group: str | None, resumed: int
    ) -> None:
        """Open a new run, or reopen the run that is resumed, and send any missing rounds.

        Raises:
            RuntimeError: There is no API key.
        """
        # W&B's background process puts its own log into the cache.
        os.environ.setdefault("WANDB_CACHE_DIR", str(folder / "wandb" / "cache"))
        import wandb
        from greenlet import getcurrent

        wandb.setup(wandb.Settings(silent=True))
        mode: Any = os.environ.get("WANDB_MODE", "online") if self.mode == "online" else self.mode
        if mode == "online" and not _has_api_key(wandb):
            raise RuntimeError("no API key; run `wandb login`, or set tracking.mode=offline")
        run_id = _choose_run_id(folder, group, resumed)
        if os.environ.get("WANDB_RUN_ID"):
            # Under an agent, `init` ignores its argument `id`.
            wandb.setup(wandb.Settings(run_id=run_id))
        self._folder = folder
        self._is_restricted = is_restricted(config)
        is_stacked = getcurrent().parent is not None
        is_only_run = not (is_stacked and has_open_wandb_runs())
        if is_only_run:
            detach_open_wandb_runs()
        # The output of a private run stays here, and stacked jobs share their output.
        console: dict[str, Any] = {"console": "off"} if config.get("privacy") or is_stacked else {}
        if not config.get("name"):
            name = os.environ.get("WANDB_NAME") or name
        tags = self.tags or [tag for tag in os.environ.get("WANDB_TAGS", "").split(",") if tag]
        self._run = wandb.init(
            project=self.project or os.environ.get("WANDB_PROJECT") or "fedlocal",
            entity=self.entity,
            mode=mode,
            name=self.name or name,
            group=os.environ.get("WANDB_RUN_GROUP") or group,
            tags=_filter_valid_tags(tags),
            config=config,
            dir=str(folder),
            id=run_id,
            resume="allow" if resumed and run_id else None,
            reinit="finish_previous" if is_only_run else "create_new",
            settings=wandb.Settings(init_timeout=SECONDS_TO_CONNECT, silent=True, **console),
        )
        # W&B counts steps on its own where runs are resumed offline.
        self._run.define_metric("*", step_metric="round")
        self._run.define_metric(LOGGED_ROUND, hidden=True)
        save_tracker_run_id(folder, "wandb", self._run.id)
        has_steps = mode not in ("disabled", "shared")
        sent = set[int]()
        if resumed:
            # The summary tells which rounds the server has, and the offline logs have others.
            step = self._run.step if has_steps else 0
            last = read_last_wandb_round(self._run.summary, LOGGED_ROUND, step)
            sent = _read_offline_wandb_rounds(folder, self._run.id).union(range(1, last + 1))
        self._history = WandbHistoryWriter(self._run, sent, has_steps)
        self._history.shared_run.attach()
        for row in read_metrics_before_resume(folder, resumed, config):
            self.log(row)

    def log(self, row: dict[str, Any]) -> None:
        """Send one round's metrics, unless W&B already has them. None values are skipped."""
        self._history.log_round(row)

    def finish(self, summary: dict[str, Any] | None) -> None:
        """Send the summary and files, then close the run (as failed if `summary` is None)."""
        if summary is not None:
            self._run.summary.update({k: v for k, v in summary.items() if k != "config"})
            if self.artifacts:
                self._send_files()
        self._history.shared_run.close(exit_code=0 if summary is not None else 1)

    def _send_files(self) -> None:
        """Upload the partition and the final model, or its adapter, as W&B artifacts."""
        import wandb

        for kind, name in ({"model": MODEL} if self._is_restricted else ARTIFACT_FILES).items():
            artifact = wandb.Artifact(f"{kind}-{self._run.id}", type=kind)
            # W&B reads the file in place, without a copy in the user's home.
            path = self._folder.absolute() / name
            add = artifact.add_file
            if kind == "model" and not path.exists():
                path = path.with_name(ADAPTER)
                add = artifact.add_dir
            add(str(path), policy="immutable", skip_cache=True)
            self._run.log_artifact(artifact)


def _choose_run_id(folder: Path, sweep: str | None, completed_rounds: int) -> str | None:
    """Return the W&B run id to use for a training run, or None to let W&B generate one.

    A resumed run normally keeps its saved id. A W&B sweep agent sets one `WANDB_RUN_ID` for a whole
    command, which may start several jobs. A single run or job 0 uses that id, and the other jobs
    append a hash of their folder to it.
    """
    agent_id = os.environ.get("WANDB_RUN_ID")
    saved_id = load_tracker_run_id(folder, "wandb") if completed_rounds else None
    if not agent_id or (saved_id and saved_id.startswith(f"{agent_id}-")):
        return saved_id
    if sweep is None or folder.parts[-2:] == (Path(sweep).name, "0"):
        return agent_id
    return f"{agent_id}-{sha256(bytes(folder.absolute())).hexdigest()[:8]}"


def _filter_valid_tags(tags: list[str]) -> list[str]:
    """Return the tags of 1 to `MAX_TAG_LENGTH` characters, and warn of each other tag.

    W&B would refuse to start a run that has a tag of any other length.
    """
    refused = [tag for tag in tags if not 0 < len(str(tag)) <= MAX_TAG_LENGTH]
    for tag in refused:
        warn(
            f"the tag {tag!r} has {len(str(tag))} characters and is left out: W&B takes 1 to"
            f" {MAX_TAG_LENGTH}; change it in tracking.tags",
            stacklevel=2,
        )
    return [tag for tag in tags if tag not in refused]


def _has_api_key(wandb: Any) -> bool:
    """Return whether W&B has an API key, without prompting for one."""
    if wandb.run is not None:
        # Left open by a job whose tracker failed. `login` returns False while a run is open.
        return True
    if "prompt" in read_signature(wandb.login).parameters:
        return wandb.login(prompt=False, verify=False)
    return bool(wandb.api.api_key)


def _read_offline_wandb_rounds(folder: Path, run_id: str) -> set[int]:
    """Return the round numbers recorded in the offline logs of W&B run `run_id` under `folder`."""
    from wandb.proto.wandb_internal_pb2 import Record  # pyright: ignore[reportAttributeAccessIssue]

    paths = folder.glob(f"wandb/offline-run-*-{run_id}/*.wandb")
    records = (
        Record.FromString(one) for path in paths for one in _parse_wandb_records(path.read_bytes())
    )
    rounds = set[int]()
    for record in records:
        row = {one.key or ".".join(one.nested_key): one.value_json for one in record.history.item}
        if number := migrate_wandb_row(row, LOGGED_ROUND)[LOGGED_ROUND]:
            rounds.add(int(number))
    return rounds


def _parse_wandb_records(log: bytes) -> Iterator[bytes]:
    """Yield each serialized protobuf record in the contents of a binary .wandb log file.

    An incomplete last record, as a crash may leave it, is skipped.
    """
    offset = FILE_HEADER_BYTES
    record = b""
    while offset + FRAGMENT_HEADER_BYTES <= len(log):
        if (remaining := BLOCK_BYTES - offset % BLOCK_BYTES) < FRAGMENT_HEADER_BYTES:
            offset += remaining
            continue
        end = (
            offset + FRAGMENT_HEADER_BYTES + int.from_bytes(log[offset + 4 : offset + 6], "little")
        )
        if end > len(log):
            return
        record += log[offset + FRAGMENT_HEADER_BYTES : end]
        if log[offset + 6] in FINAL_FRAGMENT_TYPES:
            yield record
            record = b""
        offset = end
