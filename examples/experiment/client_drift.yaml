# @package _global_
# A sweep over clients, local steps and label skew. Every run takes 200 local steps on digits.
# Local SGD falls behind when both H and the skew are large; VRL-SGD corrects this client drift.
# Needs no extras.
#
#   fedlocal -m experiment=client_drift 'hydra.searchpath=[file://examples]'

steps: 200
evaluate: {every: 5}

hydra:
  sweeper:
    params:
      K: 4,16
      H: 5,20
      partition.alpha: 0.1,100  # a few classes per client, and almost IID
      strategy: local_sgd,vrl_sgd
