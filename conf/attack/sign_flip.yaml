_target_: fedlocal.SignFlip
clients: null   # ids of the Byzantine clients, such as [0, 1]
share: null     # or the fraction of the clients that is Byzantine; 0.2 if neither key is set
from_round: 0   # first round of the attack
scale: 1.0      # the attackers send their own update times -scale
