_target_: fedlocal.flower.runtime.FlowerEngine
supernodes: 2           # nodes, with K / supernodes clients each
cpus: 1                 # cores per SuperNode
gpus: null              # GPUs per SuperNode; with 0.5 two share one; null: equal shares of `device`
timeout_seconds: 600    # timeout of a SuperNode in a round; after it, its clients count as absent
patience_seconds: 600   # maximum wait for SuperNodes to connect, or to return if all are needed
inner:
  _target_: fedlocal.runtime.Vmapped
  executor: auto
  clients_per_batch: null
  program: auto
