# Custom loss: loss=own loss._target_=mine.my_loss, with mine.py in the working directory. The
# target is a function (output, target) that returns one number for the batch, or a class such as
# torch.nn.L1Loss. Pass keyword arguments as +loss.gamma=2.
_target_: ???
_partial_: true
