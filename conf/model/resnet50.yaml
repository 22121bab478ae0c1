# Short for model=torchvision model.name=resnet50.
defaults:
  - torchvision
  - _self_
name: resnet50
