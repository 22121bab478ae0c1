# @package _global_
# flwrlabs/shakespeare from the Hugging Face Hub.
defaults:
  - _self_
  - override /partition@_global_.partition: natural
  - override /model@_global_.model: char_lstm

# K=null makes each role a client.
K: null

dataset:
  _target_: fedlocal.data.shakespeare
  path: null            # shakespeare.csv, or a folder with a copy; null reads the Hugging Face cache
  download: false       # true allows a download into that cache
  revision: null        # branch, tag or commit; null is the latest version
  test_fraction: 0.2    # fraction at the end of each role that is held out
