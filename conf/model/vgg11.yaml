# Short for model=torchvision model.name=vgg11.
defaults:
  - torchvision
  - _self_
name: vgg11
