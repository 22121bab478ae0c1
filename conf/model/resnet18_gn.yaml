_target_: fedlocal.models.resnet18_gn
_partial_: true
groups: 2
init: he # or random: PyTorch's initialization of nn.Conv2d, as in FedMLB
