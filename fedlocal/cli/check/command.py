"""The command `fedlocal-check`, which prints a report in Markdown and sends nothing anywhere."""

import argparse
import sys

from fedlocal.utils.outputs import ignore_stdio_errors
from fedlocal.utils.text import escape_control_characters


def main(arguments: list[str] | None = None) -> None:
    """Run `fedlocal-check`, which tests correctness, reproducibility and speed on a device.

    The exit code is 1 if a check fails, and 2 for an unknown device.
    """
    ignore_stdio_errors(BrokenPipeError)
    parser = argparse.ArgumentParser(
        prog="fedlocal-check",
        description="Run every method and option on a device and compare the results with"
        " those of a plain loop over the clients on the CPU. Then check whether two runs are"
        " bit-identical, and time three models against plain PyTorch. The report is printed"
        " as Markdown; nothing is downloaded or sent. The full check takes several minutes."
        " The exit code is 1 if a check fails, and 2 if the device does not exist.",
    )
    parser.add_argument("--device", default="auto", help="auto (default), cpu, cuda, cuda:1 or mps")
    parser.add_argument(
        "--quick",
        action="store_true",
        help="check only ten cases and time only one model, which takes about a minute",
    )
    options = parser.parse_args(arguments)
    # After the arguments: torch takes seconds to import.
    from fedlocal.cli.check.report import run_checks_and_print_report
    from fedlocal.utils.machine.device import pick_device

    try:
        device = pick_device(options.device)
    except ValueError as error:
        reason = escape_control_characters(str(error)).replace("device=", "--device ")
        parser.exit(2, f"fedlocal-check: {reason}\n")
    try:
        sys.exit(0 if run_checks_and_print_report(device, options.quick) else 1)
    except KeyboardInterrupt:
        parser.exit(130, "fedlocal-check: interrupted\n")
