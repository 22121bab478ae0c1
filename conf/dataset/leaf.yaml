# @package _global_
defaults:
  - _self_
  - override /partition@_global_.partition: natural

# As many clients as there are users.
K: null

dataset:
  _target_: fedlocal.data.leaf
  path: ???             # LEAF's folder data: FEMNIST, Shakespeare (with model=char_gru), synthetic
  num_classes: null     # null: the largest label plus 1; FEMNIST has 62
  preparation: null     # public text or list of words: defines the vocabulary of texts
  reading: 2            # 1: as earlier versions read files, which their runs keep
