"""Cache the results of scans of large files in the user's cache folder."""

import hashlib
import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from fedlocal.utils.atomic import write_atomically
from fedlocal.utils.cache_folder import find_cache_folder

# A pass over fewer tokens takes milliseconds, and leaves no file.
MIN_CACHED_TOKENS = 1 << 20


def load_or_compute_scan(key: str, num_tokens: int, compute: Callable[[], Any]) -> Any:
    """Return the result of a scan over tokens from the disk cache, or compute and cache it.

    A damaged entry is computed again. A folder that cannot be written only costs time.

    Args:
        key: Everything that the result depends on.
        num_tokens: Number of tokens that the scan reads.
        compute: Runs the scan, and returns a value that JSON preserves.
    """
    if num_tokens < MIN_CACHED_TOKENS:
        return compute()
    # `Path.home` raises RuntimeError for a user without a home folder, as in some containers.
    with suppress(OSError, RuntimeError, ValueError, TypeError):
        result, checksum = json.loads(_get_entry_path(key).read_bytes())
        if checksum == _digest_json(key, result):
            return result
    result = compute()
    with suppress(OSError, RuntimeError):
        _get_entry_path(key).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(_get_entry_path(key), json.dumps([result, _digest_json(key, result)]))
    return result


def _get_entry_path(key: str) -> Path:
    """Return the path of the cache file for the token scan that `key` identifies."""
    return find_cache_folder() / "scans" / f"{_digest_json(key)}.json"


def _digest_json(*values: Any) -> str:
    return hashlib.sha256(json.dumps(values).encode()).hexdigest()
