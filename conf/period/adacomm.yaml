# AdaComm adapts the number of local steps per round to the loss.
_target_: fedlocal.slots.period.AdaComm
initial_period: ${H}
gamma: 0.5            # multiplies the period if the loss-based rule did not shorten it
# Exponent of the learning rate ratio eta_0 / eta_l: 1 or 3; 0 ignores the learning rate.
exponent: 1
block: ${ceil_div:${rounds},10}   # interval between two updates of the period, in `unit`
unit: rounds          # rounds, or seconds of the simulated clock
loss: local_loss      # local_loss, or train_loss, which exists only in rounds with an evaluation
