_target_: fedlocal.MinMax
clients: null   # ids of the Byzantine clients, such as [0, 1]
share: null     # or the fraction of the clients that is Byzantine; 0.2 if neither key is set
from_round: 0   # first round of the attack
# Perturb against the honest mean's unit vector (unit), its signs (sign) or the coordinates'
# standard deviations (deviation).
direction: unit
