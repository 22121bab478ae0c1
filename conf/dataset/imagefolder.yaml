_target_: fedlocal.data.imagefolder
path: ???
size: 32
test_fraction: 0.2 # unused if path/train and path/test exist
seed: 0 # seed of the train/test split
# Background color of transparent pixels, [red,green,blue] from 0 to 255; null rejects images with
# transparency.
background: null
# true reads the layout CLIENT/CLASS/image and selects partition=natural; null acts like false, but
# warns if the folder could have either layout.
clients: null
reading: 4 # parser version; runs of earlier versions keep 1 to 3 (docs/reference/upgrading.md)
# Scaling of images: unit, symmetric, standard, imagenet or {mean: [...], std: [...]}.
normalize: null # null: imagenet
