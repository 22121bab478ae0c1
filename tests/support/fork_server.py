"""Run each script that stdin requests in a fork of this process, and print its exit code.

The forks share the import of a few slow libraries. Never import fedlocal or the tests here.
"""

import gc
import json
import os
import runpy
import signal
import sys

TIMEOUT_SECONDS = 900


def run_script(argv, folder, logs, env):
    signal.alarm(TIMEOUT_SECONDS)
    for number, path in enumerate((os.devnull, f"{logs}/out", f"{logs}/err")):
        os.dup2(os.open(path, os.O_RDWR | os.O_CREAT), number)
    os.environ.update(env)
    os.chdir(folder)
    sys.argv = argv
    sys.path.insert(0, os.path.dirname(os.path.abspath(argv[0])))
    runpy.run_path(argv[0], run_name="__main__")


if __name__ == "__main__":
    import matplotlib.figure  # noqa: F401
    import pandas  # noqa: F401
    import sklearn  # noqa: F401
    import torch._dynamo  # noqa: F401

    # The libraries' objects stay frozen at a script's exit too, which saves a second.
    gc.freeze()
    for request in sys.stdin:
        if not (child := os.fork()):
            run_script(*json.loads(request))
            break
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
