# @package _global_
# Trains next-character prediction on Shakespeare, with different speakers on different clients.
#   fedlocal -m experiment=vrl_text dataset.path=input.txt
# https://arxiv.org/abs/1912.12844
defaults:
  - override /dataset: tiny_shakespeare
  - override /hydra/launcher: stacked

K: 8
batch_size: 8
batch_order: round
clip_norm: 1
steps: 400
dataset: {sequence_length: 20}
model: {hidden: 32}
evaluate: {every: "${ceil_div:100,${H}}", train_examples: 5000}
checkpoint: {every: 100000}
strategy: {weights: uniform}
hydra:
  sweeper:
    params:
      strategy: local_sgd,vrl_sgd
      partition: natural,label_blocks
      H: 1,5
      lr: 0.25,0.5
      seed: 0,1,2
