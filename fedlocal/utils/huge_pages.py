"""Let glibc use transparent huge pages, which make fresh memory several times cheaper."""

import os

# glibc reads this variable when a process starts; versions before 2.35 ignore the setting.
_VARIABLE = "GLIBC_TUNABLES"
_SETTING = "glibc.malloc.hugetlb"


def build_huge_pages_env() -> dict[str, str]:
    """Return the environment entry that makes a child process's malloc use transparent huge pages.

    The entry extends the current `GLIBC_TUNABLES`. If the user has already set
    `glibc.malloc.hugetlb` there, the value stays unchanged.
    """
    tunables = os.environ.get(_VARIABLE, "")
    return {_VARIABLE: tunables if _SETTING in tunables else f"{tunables}:{_SETTING}=1".lstrip(":")}


def are_huge_pages_requested() -> bool:
    """Return whether `GLIBC_TUNABLES` asks this process's malloc to use transparent huge pages."""
    return f"{_SETTING}=1" in os.environ.get(_VARIABLE, "")
