# Local epochs per round. Clients with different amounts of data take different numbers of steps.
_target_: fedlocal.slots.period.Epochs
epochs: 1
# If set, each client draws its epochs in every round: a whole number from `epochs` to `max_epochs`.
max_epochs: null
