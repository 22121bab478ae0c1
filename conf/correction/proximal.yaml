_target_: fedlocal.slots.correction.Proximal
mu: 0.1           # weight of the proximal term, which pulls the local model toward the global model
