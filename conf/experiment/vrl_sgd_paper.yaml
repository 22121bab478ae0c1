# @package _global_
# The non-IID MNIST curves of VRL-SGD's authors. The first command trains their warm start.
#   fedlocal experiment=vrl_sgd_paper_start dataset.root=DIR
#   fedlocal -m experiment=vrl_sgd_paper dataset.root=DIR
# https://arxiv.org/abs/1912.12844
defaults:
  - override /dataset: mnist
  - override /model: lenet5
  - override /partition: label_blocks
  - override /strategy: vrl_sgd

K: 8
H: 20
lr: 0.005
batch_size: 32
batch_order: round
# The curves' 100 epochs include the two of the warm start: 98 epochs of 235 steps, in whole rounds.
steps: 23040
dataset: {size: 32}
model: {initial_weights: vrl_sgd_paper_start/model.safetensors}
strategy: {weight_decay: 1.0e-4, weights: uniform}
evaluate: {every: "${ceil_div:${rounds},10}", train_examples: 0}

published:
  recipe: vrl_sgd_paper
  examples: [60000, 1, 32, 32]
  incomparable:
    - The authors' repository lacks the definition of their LeNet-5; ours has ReLU and max pooling.
    - It also lacks the weights and settings of their warm start. Ours, vrl_sgd_paper_start, must
      have reached their first recorded training loss, 0.414.
    - Their clients repeat one order of examples, and end each epoch with a batch of 12 and an
      additional averaging.
  sources:
    - source: Liang et al.
      url: &url https://github.com/zerolxf/VRL-SGD/tree/master/record/LeNet/non-identical
      metric: train_loss
      results:
        strategy=minibatch_sgd: 0.0284
        strategy=local_sgd: 0.1002
        strategy=vrl_sgd: 0.0301
    - source: Liang et al.
      url: *url
      results:
        strategy=minibatch_sgd: 98.68
        strategy=local_sgd: 97.13
        strategy=vrl_sgd: 98.70

hydra:
  sweeper:
    params:
      strategy: minibatch_sgd,local_sgd,vrl_sgd
