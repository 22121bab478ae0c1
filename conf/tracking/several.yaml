# Logs to several trackers at once:
#   tracking=several 'tracking.use=[wandb,mlflow]' tracking.wandb.mode=offline
defaults:
  - wandb@wandb
  - tensorboard@tensorboard
  - mlflow@mlflow
  - _self_

_target_: fedlocal.tracking.several
use: [wandb, tensorboard]
