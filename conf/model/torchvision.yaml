# An image classifier of torchvision, with a head for the dataset's classes.
_target_: fedlocal.models.torchvision
_partial_: true
name: ??? # such as mobilenet_v3_small; resnet50.IMAGENET1K_V1 also selects the weights
pretrained: false # true downloads the pretrained weights once; the head is always new
norm: batch # group replaces every BatchNorm by a GroupNorm
groups: 2 # number of groups per GroupNorm, for norm=group
# Height and width to which images are resized. null takes the size that pretrained weights or a
# transformer expect, and else keeps the size of the images.
image_size: null
# Optional: +model.scaling.mean=[0.5,0.5,0.5] states the mean that was subtracted from the images.
# Optional: +model.scaling.std=[0.5,0.5,0.5] states the deviation by which they were divided.
