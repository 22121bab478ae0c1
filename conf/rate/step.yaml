_target_: fedlocal.slots.inner.step_rate
lr: ${strategy.lr}
# The rounds, counted from 0, at which the learning rate is multiplied by `factor`.
at: ["${ceil_div:${rounds},2}", "${ceil_div:${mul:3,${rounds}},4}"]
factor: 0.1
