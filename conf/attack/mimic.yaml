_target_: fedlocal.Mimic
clients: null   # ids of the Byzantine clients, such as [0, 1]
share: null     # or the fraction of the clients that is Byzantine; 0.2 if neither key is set
from_round: 0   # first round of the attack
warmup: 1       # rounds after which the attackers keep copying the same honest client
