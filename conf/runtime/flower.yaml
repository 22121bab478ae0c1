_target_: fedlocal.flower.runtime.FlowerEngine
supernodes: 2           # number of SuperNodes; each runs K / supernodes clients
cpus: 1                 # CPU cores per SuperNode
# GPUs per SuperNode; with 0.5, two SuperNodes share a GPU; null divides `device` equally.
gpus: null
# Time limit of a SuperNode in a round; after it, the SuperNode's clients count as absent.
timeout_seconds: 600
# Maximum wait for SuperNodes to connect, or to reconnect if the run needs all of them.
patience_seconds: 600
inner:
  _target_: fedlocal.runtime.Vmapped
  executor: auto
  clients_per_batch: null
  program: auto
