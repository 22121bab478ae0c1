_target_: fedlocal.data.tiny_imagenet
root: ???     # the folder tiny-imagenet-200
size: ${default_size:64}
cache: null   # folder for decoded images, reused by later runs
# Scaling of images: unit, symmetric, standard, imagenet or {mean: [...], std: [...]}.
normalize: null # null: imagenet
