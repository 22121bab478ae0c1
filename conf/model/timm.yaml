# An image classifier of timm, with a head for the dataset's classes. It requires the package extra
# `timm`.
_target_: fedlocal.models.timm
_partial_: true
name: ??? # such as resnet18.a1_in1k, hf-hub:ORG/NAME or local-dir:FOLDER
pretrained: false # true downloads the pretrained weights once; the head is always new
norm: batch # group replaces every BatchNorm by a GroupNorm
groups: 2 # number of groups per GroupNorm, for norm=group
# Height and width to which images are resized. null takes the size that pretrained weights or a
# transformer expect, and else keeps the size of the images.
image_size: null
# Optional: +model.scaling.mean=[0.5,0.5,0.5] states the mean that was subtracted from the images.
# Optional: +model.scaling.std=[0.5,0.5,0.5] states the deviation by which they were divided.
