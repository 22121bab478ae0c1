"""A long-lived process frees large objects that only reference cycles keep."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.extended

PROGRAM = """
import gc, threading, weakref
from fedlocal.flower.host.message_memory import start_garbage_collector_thread

class Message:
    def __init__(self, size):
        self.cycle, self.content = self, b"x" * size

gc.disable()
start_garbage_collector_thread()
for size, pause in ((20_000_000, 2), (60_000_000, 0)):
    freed = threading.Event()
    weakref.finalize(Message(size), freed.set)
    assert freed.wait(60)
    # Let the collecting thread measure the process without a message.
    threading.Event().wait(pause)
"""


def test_messages_are_freed_without_automatic_collections():
    assert subprocess.run([sys.executable, "-c", PROGRAM], check=False).returncode == 0
