_target_: fedlocal.slots.correction.SharpnessAware
# SAM radius: the gradient is taken at the worst-case point at this distance from the model.
rho: 0.05
