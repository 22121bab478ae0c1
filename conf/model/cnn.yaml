_target_: fedlocal.models.cnn
_partial_: true
padding: true # false gives PFLlib's CNN, whose convolutions shrink the image
