# @package _global_
# pfl-research's CIFAR-10 benchmark: 1000 IID clients with 50 images each, and 50 clients per round.
#   fedlocal experiment=pfl_cifar10 dataset.root=DIR
# The source samples clients with replacement. Its repository states no accuracy, so this recipe has
# no published result. The number in its paper (https://arxiv.org/abs/2404.06430) is no target:
# the source reshapes CIFAR's channel-first bytes to 32x32x3 without transposing them, so its
# network trains on scrambled images.
# https://github.com/apple/pfl-research/tree/main/benchmarks/image_classification
defaults:
  - override /dataset: cifar10
  - override /model: dropout_cnn
  - override /partition: iid
  - override /strategy: fedavg
  - override /period: epochs

K: 1000
participation: 0.05
batch_size: 10
batch_order: round
rounds: 1500
lr: 0.1
dataset: {normalize: standard}
model: {variant: pfl}
strategy: {weights: uniform}
evaluate: {every: 10, train_examples: 1000}

# The empty block makes this file a recipe, whose keys are dropped for options that lack them.
published:
  recipe: pfl_cifar10
  sources: []
