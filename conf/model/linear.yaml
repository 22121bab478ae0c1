_target_: fedlocal.models.linear
_partial_: true
bias: false # false for dataset=quadratic, whose optimum has no bias; true to fit an intercept
