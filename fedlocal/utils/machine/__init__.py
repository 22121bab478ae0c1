"""The machine that runs a process: its devices, memory, threads, signals and launchers."""
