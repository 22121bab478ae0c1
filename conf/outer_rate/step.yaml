_target_: fedlocal.slots.inner.step_rate
lr: ${oc.select:strategy.outer_lr,1.0}
# The rounds, counted from 0, at which outer_lr is multiplied by `factor`.
at: ["${ceil_div:${rounds},2}", "${ceil_div:${mul:3,${rounds}},4}"]
factor: 0.1
