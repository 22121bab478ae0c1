# @package _global_
rounds: ${ceil_div:${add:${steps},${add:${H},-1}},${H}}   # the first round has only one local step
period:
  # The first round has one local step, and all later rounds have H steps.
  _target_: fedlocal.slots.period.SwitchPeriod
  before: 1
  after: ${H}
  at: 1
