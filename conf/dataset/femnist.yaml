# @package _global_
# flwrlabs/femnist from the Hugging Face Hub.
defaults:
  - _self_
  - override /partition@_global_.partition: natural

# K=null makes each writer a client.
K: null

dataset:
  _target_: fedlocal.data.femnist
  path: null            # folder with a local copy; null reads the Hugging Face cache
  download: false       # true allows a download into that cache
  revision: null        # branch, tag or commit; null is the latest version
  test_fraction: 0.2    # fraction of each writer's images that is held out
  seed: 0               # seed of the train/test split
  # Scaling of images: unit, symmetric, standard or {mean: [...], std: [...]}.
  normalize: null # null: unit
