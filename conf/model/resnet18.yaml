# Short for model=torchvision model.name=resnet18.
defaults:
  - torchvision
  - _self_
name: resnet18
