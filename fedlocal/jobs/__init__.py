"""Run, record and resume a configured job in its folder, for the CLI and the Flower server."""
