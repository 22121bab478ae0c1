_target_: fedlocal.slots.sampling.Importance
floor: 0.1        # fraction of the probability that is spread evenly over all clients, in (0, 1]
