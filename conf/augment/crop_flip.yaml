_target_: fedlocal.objective.augment.CropFlip
padding: 4   # pixels of padding on each side, added before the random crop
flip: true   # flip each image horizontally with probability 1/2
