_target_: fedlocal.tracking.WandbTracker
project: null     # null uses WANDB_PROJECT, or else fedlocal
mode: online      # online, offline or disabled
entity: null
name: null        # run name; null uses the key name, WANDB_NAME, or else the job's overrides
tags: []          # [] uses WANDB_TAGS
artifacts: true   # upload partition.npz, and model.safetensors or adapter/
