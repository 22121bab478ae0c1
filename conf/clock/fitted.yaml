# Predicts the real time on ranks or at sites; see docs/run/real-time.md. In a distributed or Flower
# run, every process reads the file.
_target_: fedlocal.read_clock
_convert_: all
path: ???                   # file that fedlocal-clock has written
# Bytes per second of the link that all processes share; null keeps the fitted value.
bandwidth_bytes: null
