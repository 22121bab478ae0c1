_target_: fedlocal.models.lenet5
_partial_: true
activation: relu # or tanh
projection: null # output width of MOON's projection head, such as 256; null for no head
padding: true    # pads 28x28 images to 32x32; false gives NIID-Bench's network for them
