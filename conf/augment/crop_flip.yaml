_target_: fedlocal.CropFlip
padding: 4   # pixels of padding on each side, added before the random crop
flip: true   # flip each image horizontally with probability 1/2
padding_mode: constant   # constant pads with `fill`; reflect mirrors the image at its border
# Value of constant padding in the normalized image, or a list with one for each channel. After
# standardization, 0 is the mean color and -mean / std is black.
fill: 0
rotation: 0.0           # largest angle of a random rotation before the crop, in degrees
crop_probability: 1.0   # probability that an image is cropped
