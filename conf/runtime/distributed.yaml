# torchrun --nproc-per-node 2 -m fedlocal runtime=distributed ...
# srun fedlocal runtime=distributed ...
_target_: fedlocal.Distributed
timeout_seconds: 1800   # maximum wait for the slowest process in a round
inner:
  _target_: fedlocal.Vmapped
  executor: auto
  clients_per_batch: null
  program: auto
  lanes: null
