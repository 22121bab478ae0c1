# @package _global_
# Measures the error on non-IID data by H and the total steps, with lr = sqrt(K / steps).
#   fedlocal -m experiment=rounds_by_steps
#   fedlocal -m experiment=rounds_by_steps strategy=vrl_sgd H=32,64,128,256,512,1024
# https://arxiv.org/abs/1912.12844
defaults:
  - override /dataset: quadratic

sqrt_steps: 32
K: 8
steps: ${mul:${sqrt_steps},${sqrt_steps}}
lr: ${div:2.828,${sqrt_steps}}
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
      sqrt_steps: 32,64,128
      H: 1,4,8,16,32
      seed: 10,11,12,13
