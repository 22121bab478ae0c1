name: null
K: 2
H: 2
steps: 1000
rounds: 16
stop_at_steps: false
lr: 0.1
batch_size: 4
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
  _target_: fedlocal.models.gpt
  _partial_: true
  preset: tiny
  layers: 1
  heads: 2
  width: 4
  context: null
  tied: true
  checkpointing: false
dataset:
  validation_fraction: 0.0
  _target_: fedlocal.data.tokens
  path: text/split/train.bin
  context: 8
  test: null
  test_fraction: 0.1
  tokenizer: null
  vocabulary: null
  max_tokens: 200
  test_windows: 256
  num_clients: ${K}
  token_dtype: null
  reading: 3
evaluate:
  _target_: fedlocal.rounds.evaluations.scoring.Evaluate
  every: 16
  train_examples: 256
  batch_size: 500
  clients: null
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
  _target_: strategies.local_sgd
  lr: ${lr}
  period: ${H}
  momentum: 0.0
  nesterov: false
  weight_decay: 0.0
  buffers: keep
  weights: uniform
  average_shift: null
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
_from_data_:
- partition
