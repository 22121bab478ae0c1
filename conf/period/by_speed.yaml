# Each client takes local steps in proportion to its simulated speed. The fastest client takes H
# steps.
_target_: fedlocal.slots.period.BySpeed
period: ${H}
