# Follows the order and the times of a run with runtime.arrivals=real; see docs/deploy/asynchrony.md. In a
# distributed or Flower run, every process reads the file.
_target_: fedlocal.read_arrivals
path: ???                   # folder of that run, or its arrivals.csv
