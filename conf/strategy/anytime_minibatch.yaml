_target_: strategies.anytime_minibatch
lr: ${lr}
seconds: ${mul:${H},0.01}   # compute time per round: H local steps with the default clock
expected_examples: 2500.0   # expected examples per round; the learning rate decays as 1 / (1 / lr +
                            # sqrt(round / expected_examples))
most: 1000          # maximum number of mini-batches per client and round
momentum: 0.0       # must stay 0, and nesterov false: the method counts every gradient once
nesterov: false
weight_decay: 0.0
