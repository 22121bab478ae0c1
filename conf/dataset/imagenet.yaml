_target_: fedlocal.data.imagenet
root: ???     # folder with train/WNID/*.JPEG and val/WNID/*.JPEG
# Image height and width; the images take 16 GB as bytes at 64, and 193 GB at 224
size: ${default_size:64}
cache: null   # folder for decoded images, reused by later runs
# Scaling of images: unit, symmetric, standard, imagenet or {mean: [...], std: [...]}.
normalize: null # null: imagenet
