# VGG-11 for 32x32 images, without normalization, as in FedNova.
_target_: fedlocal.models.vgg11_cifar
_partial_: true
