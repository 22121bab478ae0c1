_target_: fedlocal.models.logistic
_partial_: true
bias: true
init: zeros # or random: PyTorch's initialization of nn.Linear
