_target_: strategies.qffl
lr: ${lr}
period: ${H}
q: 1.0              # fairness exponent; 0 gives FedAvg with uniform weights
epochs: null        # local epochs per round; overrides period unless null
momentum: 0.0
nesterov: false
weight_decay: 0.0
