# @package _global_
# Trains TextCNN on DBPedia for 100 epochs, as the authors of VRL-SGD do. FOLDER contains train.csv
# and test.csv. dataset.word_vectors=FILE loads the 50-dimensional GloVe vectors that the authors
# use. The authors start from weights trained for 2 epochs of SGD; pass such weights as
# model.initial_weights=FILE.
#   fedlocal -m experiment=vrl_sgd_dbpedia dataset.path=FOLDER
# https://arxiv.org/abs/1912.12844
defaults:
  - override /strategy: vrl_sgd
  - override /partition: label_blocks
  - override /dataset: text_csv

K: 8
H: 50
lr: 0.01
batch_size: 64
batch_order: round
steps: 109400
strategy: {weight_decay: 1.0e-4, weights: uniform}
hydra:
  sweeper:
    params:
      strategy: minibatch_sgd,local_sgd,vrl_sgd,easgd
      partition: iid,label_blocks
