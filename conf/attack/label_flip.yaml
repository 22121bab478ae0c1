_target_: fedlocal.LabelFlip
clients: null   # ids of the Byzantine clients, such as [0, 1]
share: null     # or the fraction of the clients that is Byzantine; 0.2 if neither key is set
from_round: 0   # first round of the attack
source: null    # class whose labels are changed; null changes every label y to C - 1 - y
target: null    # new label of the source class
