"""The releases of fedlocal, and how a stored file tells which of them wrote it."""

# The major and the minor number of a version.
Release = tuple[int, ...]

COMMITS: dict[Release, str] = {
    (0, 1): "3f2cf00 or 623e7e8",
    (0, 2): "be6d7d5",
    (0, 3): "05d290d",
    (0, 4): "5e9bdec",
    (0, 5): "409c62e",
    (0, 6): "78d0e80",
    (0, 7): "f736fdd",
    (0, 8): "ffc7e1d",
    (0, 9): "20b5654",
    (0, 10): "8fb1f4b",
}


def parse_release(version: str) -> Release:
    """Return the major and the minor number of a version.

    >>> parse_release("0.6.0.dev0+3f2a9c41d07e")
    (0, 6)
    """
    return tuple(map(int, version.split(".")[:2]))


def infer_writer_version(stated_version: str, stored_format: int) -> str:
    """Return the version of fedlocal that wrote a file, which may state another one.

    Releases up to 0.4 stated the version of the installed metadata, which may be that of later
    code. Release 0.n wrote format n, and releases from 0.5 on write format 5 or later.

    >>> infer_writer_version("0.5.0.dev0", 3), infer_writer_version("0.2.0", 2)
    ('0.3.0', '0.2.0')
    """
    if stored_format < 5 and parse_release(stated_version) >= (0, 5):
        return f"0.{stored_format}.0"
    return stated_version


def has_all_keys(version: str) -> bool:
    """Return whether `settings.py` states every key that fedlocal has gained since this version."""
    return parse_release(version) >= (0, 10)


def describe_remedies(version: str, is_private: bool) -> str:
    """Return what can be done with an earlier release's refused run; "" for any other version."""
    commits = (one for (_, minor), one in COMMITS.items() if version.startswith(f"0.{minor}."))
    if (commit := next(commits, None)) is None:
        return ""
    remedies = (
        f"Resume this folder itself with fedlocal {version} (commit {commit}), or start a new run"
        " from its weights: give it as model.initial_weights, or to fedlocal.read_checkpoint"
    )
    if is_private:
        return f"{remedies}. For a new run, add the epsilons of both runs"
    return remedies
