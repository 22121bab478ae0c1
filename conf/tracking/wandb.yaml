_target_: fedlocal.tracking.WandbTracker
project: null     # null = WANDB_PROJECT, or else fedlocal
mode: online      # online, offline or disabled
entity: null
name: null        # null = the overrides of the job, without those of tracking
tags: []
artifacts: true   # partition.npz and model.safetensors or adapter/
