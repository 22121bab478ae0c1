# Short for model=timm model.name=vit_tiny_patch16_224.
defaults:
  - timm
  - _self_
name: vit_tiny_patch16_224
