# @package _global_
# Trains an MLP on 2048 features of Tiny ImageNet images for 300 epochs, as the authors of VRL-SGD
# do. fedlocal.data.extract_features writes the feature file. The authors start from weights trained
# for 2 epochs of SGD; pass such weights as model.initial_weights=FILE.
#   fedlocal -m experiment=vrl_sgd_features dataset.path=FILE
# https://arxiv.org/abs/1912.12844
defaults:
  - override /strategy: vrl_sgd
  - override /partition: label_blocks
  - override /dataset: npz
  - override /model: mlp

K: 8
H: 20
lr: 0.025
batch_size: 32
batch_order: round
steps: 117000
model: {hidden: [1024]}
strategy: {weight_decay: 1.0e-4, weights: uniform}
hydra:
  sweeper:
    params:
      strategy: minibatch_sgd,local_sgd,vrl_sgd,easgd
      partition: iid,label_blocks
