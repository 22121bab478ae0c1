# @package _global_
# Hydra's own components. They come before the experiment, so an experiment can override them.
defaults:
  - override /hydra/sweeper: grid
  - override /hydra/launcher: local
  - override /hydra/job_logging: stdout
  - override /hydra/hydra_logging: none
