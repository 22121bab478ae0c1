name: null
K: 2
H: 10
steps: 1000
rounds: 2
lr: 0.1
batch_size: 50
accumulate: 1
participation: 1
seed: 0
dtype: float64
precision: full
clip_norm: 10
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
  _target_: fedlocal.data.libsvm
  path: rows
  test: null
  test_fraction: 0.2
  num_features: null
  seed: 0
  task: null
evaluate:
  _target_: fedlocal.rounds.evaluations.scoring.Evaluate
  every: 1
  train_examples: 1000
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
  _target_: fedlocal.rounds.checkpoints.checkpoint.Checkpointing
  every: ${ceil_div:${rounds},10}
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
  _target_: partitions.dirichlet_prior
  _partial_: true
  alpha: 6
  min_size: 10
  seed: null
strategy:
  _target_: strategies.feddyn
  lr: ${lr}
  period: ${H}
  alpha: 0.1
  weight_decay: 0.001
  momentum: 0.0
  nesterov: false
period:
  _target_: fedlocal.slots.period.Epochs
  epochs: 5
  max_epochs: null
rate:
  _target_: fedlocal.slots.inner.lr_schedules.ExponentialRate
  lr: ${strategy.lr}
  factor: 0.9995
sampling:
  _target_: fedlocal.slots.sampling.PoissonSampling
  bound: null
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
_published_:
  recipe: fl_simulator_cifar10
  results:
  - source: FL-Simulator
    value: 84.22
    std: null
    url: https://github.com/woodenchild95/FL-Simulator#some-experiments
    metric: test_accuracy
    statistic: best
    round: null
    smoothing: 0.9
    target: null
  deviations:
  - The source's Dir-0.6, Dir-0.3 and Dir-0.1 are partition.alpha=6, 3 and 1.
  - The source reuses the images of a class that runs out; our last clients get other
    classes.
  - We clip gradients before the corrections of SCAFFOLD, FedDyn and FedSMOO; the
    source after.
  - The source lists 0.9995 or 1 as FedDyn's learning rate decay; we take 0.9995.
  changed:
  - augment=none
  - dataset=libsvm
  - model=logistic
  - K=2
  - rounds=2
  - participation=1
  - dtype=float64
  examples:
  - 50000
  - 3
  - 32
  - 32
  is_npz: false
