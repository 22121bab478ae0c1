# Binary cross-entropy of logits against targets in [0, 1], with one column per label. A task with
# two classes has one logit.
_target_: fedlocal.BinaryCrossEntropy
pos_weight: null   # weight of positive targets: one number, or one number per column
