# All clients are honest. Metrics over clients still exclude the clients that an attack would
# control, so that a sweep over attack compares the same clients. The keys of the attacks are listed
# so that such a sweep can set them.
_target_: fedlocal.rounds.attacks.no_attack
clients: null   # ids of the excluded clients, such as [0, 1]
share: null     # or the fraction of the clients that is excluded; 0.2 if neither key is set
from_round: 0
z: null
target: null
triggers: null
size: null
boost: null
mean: null
std: null
epsilon: null
source: null
warmup: null
direction: null
scale: null
