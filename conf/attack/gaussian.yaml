_target_: fedlocal.Gaussian
clients: null   # ids of the Byzantine clients, such as [0, 1]
share: null     # or the fraction of the clients that is Byzantine; 0.2 if neither key is set
from_round: 0   # first round of the attack
mean: 0.0       # mean of the Gaussian noise that the attackers send
std: 1.0        # standard deviation of that noise
