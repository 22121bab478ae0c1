# @package _global_
# Compares the accuracy by K and H after equally many examples, with the large-batch schedule.
#   fedlocal -m experiment=scale_accuracy dataset.root=DIR
#   fedlocal -m experiment=scale_accuracy dataset.root=DIR strategy=slowmo H=16
# https://arxiv.org/abs/2110.08133
defaults:
  - override /dataset: fashion_mnist
  - override /partition: iid
  - override /rate: step

H: 16
# About 20 epochs. With H=1 and H=16, the learning rate then drops after the same steps.
steps: ${ceil_div:36864,${K}}
# 0.1 for 256 examples in a step of all clients.
lr: ${mul:0.0125,${K}}
rate:
  warmup_steps: ${ceil_div:${steps},18}
  at:
    - ${ceil_div:${rounds},3}
    - ${ceil_div:${mul:2,${rounds}},3}
    - ${ceil_div:${mul:8,${rounds}},9}
batch_order: epoch
model: {batch_norm: true}
strategy: {momentum: 0.9, nesterov: true, buffers: keep, weight_decay: 1.0e-4, weights: uniform}
evaluate: {every: "${rounds}"}
checkpoint: {every: 100000}
hydra:
  sweeper:
    params:
      strategy: local_sgd
      K: 8,64
      H: 1,16
      seed: 10,11,12
