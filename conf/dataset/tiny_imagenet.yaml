_target_: fedlocal.data.tiny_imagenet
root: ???     # the folder tiny-imagenet-200
size: ${fedlocal.default:64}
cache: null   # folder for decoded images, reused by later runs
# Scaling of images: unit, symmetric, standard, imagenet or {mean: [...], std: [...]}.
normalize: null # null: imagenet
