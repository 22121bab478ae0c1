_target_: fedlocal.IPM
clients: null   # ids of the Byzantine clients, such as [0, 1]
share: null     # or the fraction of the clients that is Byzantine; 0.2 if neither key is set
from_round: 0   # first round of the attack
epsilon: 0.1    # the attackers send the mean honest update times -epsilon
