"""Compute the hash by which a site allows an app."""

from functools import cache
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from warnings import catch_warnings

from fedlocal.flower.deploy.submitted_app import store_app


def compute_app_hash(app_folder: Path | None) -> str:
    """Return the hash of the app that `fedlocal-deploy run [--app source]` sends to the nodes.

    The hash depends on the files' relative paths and contents, but not on their dates or modes.

    Raises:
        FileNotFoundError: The source is not a folder.
        ValueError: It is too large, or not a valid Flower app.
    """
    return sha256(build_bundle(app_folder)).hexdigest()


@cache
def format_default_rules() -> str:
    """Return the section of a node.toml that accepts the built-in app, and no other."""
    return f'[allow]\napps = ["{compute_app_hash(None)}"]\n'


def build_bundle(app_folder: Path | None) -> bytes:
    """Return the app as a Flower App Bundle, an uncompressed ZIP file with fixed dates.

    `app_folder` is the folder with the user's code; None builds fedlocal's default app.
    """
    from flwr.cli.build import build_fab_from_disk

    with TemporaryDirectory() as folder:
        store_app(app_folder, app := Path(folder, "app"))
        # Flower uses a deprecated name of the package pathspec.
        with catch_warnings(action="ignore", category=DeprecationWarning):
            return build_fab_from_disk(app)
