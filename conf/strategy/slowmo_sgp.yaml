# @package _global_
rounds: ${steps}   # one local step per round
strategy:
  _target_: strategies.slowmo_sgp
  lr: ${lr}
  period: ${H}        # steps between two exact averages
  graph: one_peer_exponential   # communication graph; see sgp
  slow_lr: 1.0        # learning rate of the slow momentum step
  slow_momentum: 0.5
  buffers: reset      # reset or keep the clients' momentum buffers at the start of each period
  momentum: 0.0
  nesterov: false
  weight_decay: 0.0
