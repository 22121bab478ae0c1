# @package _global_
# Centralized baseline: one model is trained on the examples of all clients. Each step follows the
# mean of the clients' gradients, weighted by their numbers of examples.
# This is mini-batch SGD: https://arxiv.org/abs/1012.1367
defaults:
  - minibatch_sgd
  - _self_
strategy: {weights: examples}
