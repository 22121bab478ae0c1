"""An app as a node receives it, which stays in memory until it is allowed to run."""

import sys
import tomllib
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256
from io import BytesIO
from pathlib import Path
from pkgutil import resolve_name
from tempfile import TemporaryDirectory
from typing import Any
from zipfile import ZipFile

from fedlocal.flower.deploy.submitted_app import PYPROJECT


@dataclass(frozen=True)
class Bundle:
    """A Flower App Bundle (a ZIP file of an app's code) received from the server, in memory.

    The content is untrusted: compare `hash` with the site's allowlist before using any other
    member.
    """

    content: bytes

    @cached_property
    def hash(self) -> str:
        """SHA-256 of the bytes; the name and the hash that the server states are never used."""
        return sha256(self.content).hexdigest()

    @cached_property
    def files(self) -> dict[str, bytes]:
        """Content of each file, by its relative path."""
        with ZipFile(BytesIO(self.content)) as archive:
            return {name: archive.read(name) for name in archive.namelist()}

    @cached_property
    def app(self) -> dict[str, Any]:
        """The table [tool.flwr.app] of pyproject.toml."""
        return tomllib.loads(self.files[PYPROJECT].decode())["tool"]["flwr"]["app"]

    @property
    def client_app(self) -> str:
        """The ClientApp as `module:attribute`; "" if there is none."""
        return self.app["components"].get("clientapp", "")

    def load(self, apps: Path) -> Any:
        """Unpack the app into `apps/HASH`, add that to `sys.path`, and import the ClientApp."""
        folder = apps / self.hash
        if not folder.exists():
            apps.mkdir(mode=0o700, parents=True, exist_ok=True)
            with (
                TemporaryDirectory(dir=apps) as temp_dir,
                ZipFile(BytesIO(self.content)) as archive,
            ):
                archive.extractall(Path(temp_dir, "app"))
                Path(temp_dir, "app").rename(folder)
        sys.path.insert(0, str(folder))
        return resolve_name(self.client_app)
