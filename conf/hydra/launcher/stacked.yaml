# Trains the clients of several jobs in one batch.
_target_: hydra_plugins.fedlocal_stacked.StackedLauncher
jobs_at_once: 32   # number of jobs in a stack
n_jobs: 1          # number of stacks at once
