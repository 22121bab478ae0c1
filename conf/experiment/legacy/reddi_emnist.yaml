# @package _global_
# reddi_emnist as it was in fedlocal 0.5, with no bias correction.
defaults:
  - /experiment/reddi_emnist
  - _self_

per_strategy:
  fedadam: {strategy.bias_correction: false}
  fedyogi: {strategy.bias_correction: false}
