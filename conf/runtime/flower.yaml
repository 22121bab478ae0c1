_target_: fedlocal.flower.FlowerEngine
# Number of simulated SuperNodes, which divide the clients; null is one for each GPU that the job
# may use, at most K, and two without a GPU.
supernodes: null
cpus: 1                 # CPU cores per SuperNode
# GPUs per SuperNode; with 0.5, two SuperNodes share a GPU; null divides `device` equally.
gpus: null
# Time limit of a SuperNode's reply; null is no limit on the engine, and 600 in a deployment.
timeout_seconds: null
# Maximum wait for SuperNodes that the run needs; then the run fails and can be resumed.
patience_seconds: 600
# SuperNodes needed to start and to count a round; null needs all. A number lets the run go on
# without missing or failing SuperNodes.
min_nodes: null
# Mask the updates, so that the server learns only their sum; needs at least 3 SuperNodes.
secure_aggregation: false
# Order of an asynchronous method's updates: simulated follows the clock, and real applies each
# update when it arrives; real needs one SuperNode per client.
arrivals: simulated
# Let consecutive jobs of a sweep share a running engine; false starts a new one for each job.
reuse: true
# Let each simulated SuperNode add up the uploads of a large cohort; false sends every upload to the
# server, as a deployment does.
send_sums: true
inner:
  _target_: fedlocal.Vmapped
  executor: auto
  clients_per_batch: null
  program: auto
  lanes: null
