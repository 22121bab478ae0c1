# @package _global_
# Trains LeNet-5 on MNIST in the setting of the authors of VRL-SGD, who train for 100 epochs of 234
# steps. The authors start from weights trained for 2 epochs of SGD;
# docs/evidence/findings/vrl_sgd_mnist.md has the command that produces these weights.
#   fedlocal -m experiment=vrl_sgd_mnist dataset.root=DIR model.initial_weights=FILE
# https://arxiv.org/abs/1912.12844
defaults:
  - override /strategy: vrl_sgd
  - override /partition: label_blocks
  - override /dataset: mnist
  - override /model: lenet5

K: 8
H: 20
lr: 0.005
batch_size: 32
batch_order: round
steps: 2340
strategy: {weight_decay: 1.0e-4, weights: uniform}
evaluate: {every: "${ceil_div:${rounds},10}"}
hydra:
  sweeper:
    params:
      strategy: minibatch_sgd,local_sgd,vrl_sgd,easgd
      partition: iid,label_blocks
      seed: 0,1,2
