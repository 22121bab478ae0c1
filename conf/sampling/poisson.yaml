_target_: fedlocal.slots.sampling.PoissonSampling
bound: null     # maximum cohort size; a larger cohort is subsampled at random
