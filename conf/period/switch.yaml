# @package _global_
# Enough rounds to take half of the steps in single-step rounds, and the other half in rounds of H
# steps.
rounds: ${ceil_div:${mul:${steps},${add:1,${H}}},${mul:2,${H}}}
period:
  _target_: fedlocal.slots.period.SwitchPeriod
  before: 1                        # local steps per round before `at`
  after: ${H}                      # local steps per round from `at` on
  # Round of the switch, counted from 0; by default after half of the steps.
  at: ${floor_div:${mul:${rounds},${H}},${add:1,${H}}}
