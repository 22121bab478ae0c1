# @package _global_
# The UCI heart disease data as FLamby prepares and splits them. Each of the four hospitals is a
# client.
defaults:
  - _self_
  - override /partition@_global_.partition: natural
  - override /model@_global_.model: logistic

# K=null makes each hospital a client.
K: null

dataset:
  _target_: fedlocal.data.flamby_heart
  path: ??? # folder with UCI's four files processed.*.data
