_target_: fedlocal.ALIE
clients: null   # ids of the Byzantine clients, such as [0, 1]
share: null     # or the fraction of the clients that is Byzantine; 0.2 if neither key is set
from_round: 0   # first round of the attack
z: 1.5          # distance from the honest mean in standard deviations; null: the paper's formula
