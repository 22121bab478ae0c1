name: null
K: 4
H: 3
steps: 60
rounds: ${ceil_div:${steps},${H}}
stop_at_steps: false
lr: 0.01
batch_size: 32
batch_order: round
accumulate: 1
participation: 1.0
seed: 0
dtype: float64
precision: full
clip_norm: null
device: cpu
deterministic: true
spill: null
diagnostics: false
model:
  frozen: []
  personal: []
  personal_steps: 0
  buffers: average
  l2: 0.0
  initial_weights: null
  _target_: fedlocal.models.logistic
  _partial_: true
  bias: true
  init: zeros
dataset:
  validation_fraction: 0.0
  _target_: fedlocal.data.synthetic
  num_clients: ${K}
  alpha: 1.0
  beta: 1.0
  seed: ${seed}
  iid: false
  test_fraction: 0.2
evaluate:
  _target_: fedlocal.rounds.evaluations.scoring.Evaluate
  every: 60
  train_examples: 10000
  batch_size: 500
  clients: true
  client_fraction: 0.2
  client_limit: 1000
  fine_tune_steps: 0
  strict: false
goal:
  _target_: fedlocal.rounds.goal.Goal
  metric: ${goal_metric:${model.personal},${model.buffers},${evaluate.clients}}
  mode: auto
  target: null
  stop: true
  patience: null
  min_change: 0.0
checkpoint:
  _target_: fedlocal.runs.checkpoints.checkpoint.Checkpointing
  every: 1
  keep: null
  strict: true
  best: null
  mode: auto
baselines: null
callbacks: {}
uplink:
  _target_: fedlocal.slots.compress.link
  error_feedback: false
  per_layer: false
  compressor:
    _target_: fedlocal.slots.compress.Identity
downlink:
  _target_: fedlocal.slots.compress.link
  error_feedback: false
  per_layer: false
  compressor:
    _target_: fedlocal.slots.compress.Identity
partition:
  _target_: partitions.natural
  _partial_: true
  min_size: 10
  seed: null
strategy:
  _target_: strategies.fedavg
  lr: ${lr}
  period: ${H}
  epochs: null
  momentum: 0.0
  weight_decay: 0.0
  weights: examples
  nesterov: false
inner:
  _target_: fedlocal.config.client_optimizer.adam
  betas: null
  eps: null
clock:
  _target_: fedlocal.rounds.clock.Clock
  _convert_: all
  law: constant
  seconds_per_step: 0.01
  seconds_per_example: null
  latency_seconds: 0.05
  bandwidth_bytes: 1250000.0
  spread: 0.0
faults:
  _target_: fedlocal.rounds.extensions.faults.DropOut
  _convert_: all
  probability: 0.0
  outages: []
deadline:
  _target_: fedlocal.rounds.extensions.deadline.Deadline
  seconds: null
  late: partial
guard:
  _target_: fedlocal.rounds.extensions.guard.Guard
  mode: stop
  factor: null
  loss: 100.0
augment:
  _target_: fedlocal.objective.augment.NoAugment
runtime:
  _target_: fedlocal.runtime.Vmapped
  executor: auto
  clients_per_batch: null
  program: auto
tracking:
  _target_: fedlocal.tracking.NoTracker
