# @package _global_
# Trains a small GPT over slow links, with AdamW synchronized at every step and with the DiLoCo
# family of methods.
#   fedlocal -m experiment=diloco_gpt dataset.path=input.txt
# https://arxiv.org/abs/2311.08105
defaults:
  - override /dataset: tokens
  - override /rate: warmup_cosine

K: 4
batch_size: 8
batch_order: round
steps: 1000
stop_at_steps: false   # asynchronous DiLoCo takes as many rounds as DiLoCo
clip_norm: 1
rate: {steps: 50}
dataset: {context: 32, validation_fraction: 0.01, test_windows: 512}
model: {layers: 2, heads: 2, width: 48}
strategy: {decayed: matrices, weights: uniform}
clock: {seconds_per_step: [0.01, 0.01, 0.01, 0.02]}
evaluate: {every: "${ceil_div:${rounds},10}", train_examples: 64}
checkpoint: {every: "${rounds}", keep: false}
hydra:
  launcher: {n_jobs: 2}
  sweeper:
    params:
      strategy: adamw,diloco,streaming_diloco,sparse_loco,async_diloco
      H: 10,50,100
      strategy.lr: 0.002,0.005,0.0125
      seed: 0,1,2
