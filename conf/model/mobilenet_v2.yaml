# Short for model=torchvision model.name=mobilenet_v2.
defaults:
  - torchvision
  - _self_
name: mobilenet_v2
