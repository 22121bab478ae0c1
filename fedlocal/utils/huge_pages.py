"""Let glibc use transparent huge pages, which make fresh memory several times cheaper."""

import os

# glibc reads this variable when a process starts; versions before 2.35 ignore the setting.
_VARIABLE = "GLIBC_TUNABLES"
_SETTING = "glibc.malloc.hugetlb"


def build_huge_pages_env() -> dict[str, str]:
    """Return `GLIBC_TUNABLES` with huge pages on for a new process; a user's setting is kept."""
    tunables = os.environ.get(_VARIABLE, "")
    return {_VARIABLE: tunables if _SETTING in tunables else f"{tunables}:{_SETTING}=1".lstrip(":")}


def are_huge_pages_requested() -> bool:
    """Return whether this process was started with the setting of `build_huge_pages_env`."""
    return f"{_SETTING}=1" in os.environ.get(_VARIABLE, "")
