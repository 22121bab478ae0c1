# @package _global_
# Measures the error on non-IID data by H and the number of clients, with lr = sqrt(K / steps).
#   fedlocal -m experiment=rounds_by_clients
#   fedlocal -m experiment=rounds_by_clients strategy=vrl_sgd H=32,64,128,256,512,1024
# https://arxiv.org/abs/1912.12844
defaults:
  - override /dataset: quadratic

sqrt_clients: 2
K: ${mul:${sqrt_clients},${sqrt_clients}}
steps: 4096
lr: ${div:${sqrt_clients},64}
# The noise gives the gradient of a batch a variance of 1.
dataset: {examples_per_client: 512, noise: 16}
batch_size: 256
batch_order: replacement
dtype: float64
evaluate: {every: "${ceil_div:${rounds},64}", train_examples: 0, batch_size: 32768}
checkpoint: {every: 100000}
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      strategy: local_sgd
      sqrt_clients: 2,4,6
      H: 1,4,8,16,32
      seed: 10,11,12,13
