# Local epochs per round. Clients with different amounts of data take different numbers of steps.
_target_: fedlocal.slots.period.Epochs
epochs: 1
