# Runs the jobs of a sweep on this machine.
_target_: hydra_plugins.fedlocal_sweeps.LocalLauncher
n_jobs: 1   # number of jobs at once; -1 for one on each core
