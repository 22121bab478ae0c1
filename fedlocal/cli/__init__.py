"""The commands: their arguments, sweeps, output and exit codes."""
