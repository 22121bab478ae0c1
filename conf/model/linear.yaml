_target_: fedlocal.models.linear
_partial_: true
# Whether to fit an intercept. The default is true, except for dataset=quadratic, whose known
# optimum has none.
bias: ${needs_intercept:${dataset._target_}}
