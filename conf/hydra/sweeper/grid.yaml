# Runs all combinations of the swept values.
_target_: fedlocal.cli.sweeps.sweepers.run_grid_sweep
max_batch_size: null   # number of jobs that the launcher gets at once; null gives it all
params: null           # the grid of an experiment
