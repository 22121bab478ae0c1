_target_: fedlocal.slots.sampling.Fixed
clients: null     # ids of the selected clients, such as [0,2,5]; null selects the first clients
