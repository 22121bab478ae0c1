"""Run each script that stdin requests in a fork of this process, and print its exit code.

The forks share the import of a few slow libraries. Never import fedlocal or the tests here.
"""

import atexit
import gc
import json
import os
import runpy
import signal
import sys

TIMEOUT_SECONDS = 900
exit_code = None


def run_script(argv, folder, logs, env):
    signal.alarm(TIMEOUT_SECONDS)
    for number, path in enumerate((os.devnull, f"{logs}/out", f"{logs}/err")):
        os.dup2(os.open(path, os.O_RDWR | os.O_CREAT), number)
    os.environ.update(env)
    os.chdir(folder)
    sys.argv = argv
    sys.path.insert(0, os.path.dirname(os.path.abspath(argv[0])))
    runpy.run_path(argv[0], run_name="__main__")


def find_exit_code(request):
    """Run a script, and report its end as the interpreter does."""
    try:
        run_script(*json.loads(request))
    except SystemExit as stop:
        if stop.code is None or isinstance(stop.code, int):
            return stop.code or 0
        print(stop.code, file=sys.stderr)
        return 1
    except Exception:
        sys.excepthook(*sys.exc_info())
        return 1
    return 0


def skip_teardown():
    """End a fork after its exit handlers, because freeing torch takes longer than most scripts."""
    if exit_code is not None:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(exit_code)


if __name__ == "__main__":
    # The first handler runs last.
    atexit.register(skip_teardown)
    import pandas  # noqa: F401
    import sklearn  # noqa: F401
    import torch._dynamo  # noqa: F401

    gc.freeze()
    # Otherwise extension modules report their frozen objects as leaks when a program exits.
    atexit.register(gc.unfreeze)
    for request in sys.stdin:
        if not (child := os.fork()):
            exit_code = find_exit_code(request)
            break
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
