# Stich's schedule: the learning rate at step t is 4 / (mu (shift + t)). The key lr is not used.
_target_: fedlocal.slots.inner.stich_rate
strong_convexity: ???   # strong convexity constant mu of the loss, such as model.l2
shift: ???              # must exceed both H and 16 times the condition number kappa
by_round: false
