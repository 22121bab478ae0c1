_target_: fedlocal.Backdoor
clients: null   # ids of the Byzantine clients, such as [0, 1]
share: null     # or the fraction of the clients that is Byzantine; 0.2 if neither key is set
from_round: 0   # first round of the attack
target: 0       # label that the model should predict for images with the trigger, a white square
triggers: 0.5   # fraction of the attackers' examples that get the trigger
size: 3         # height and width of the trigger, in pixels
boost: null     # scales the attackers' updates; null uses 1 / their total aggregation weight
