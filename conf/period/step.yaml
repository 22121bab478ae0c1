# @package _global_
# Enough rounds to take half of the steps in single-step rounds, and the other half in rounds of H
# steps.
rounds: ${ceil_div:${mul:${steps},${add:1,${H}}},${mul:2,${H}}}
period:
  # The run starts with the first entry of `periods`, and moves to the next entry at each round
  # listed in `at`. Rounds are counted from 0.
  _target_: fedlocal.slots.period.StepPeriod
  periods: [1, "${H}"]
  at: ["${floor_div:${mul:${rounds},${H}},${add:1,${H}}}"]
