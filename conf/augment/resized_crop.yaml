_target_: fedlocal.ResizedCrop
# Smallest crop, as a fraction of the image's area; for small images use a larger value, such as
# 0.25.
least_area: 0.08
flip: true         # flip each image horizontally with probability 1/2
