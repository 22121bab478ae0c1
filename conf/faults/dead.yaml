_target_: fedlocal.DropOut
_convert_: all
probability: 0.0
outages: [[0, 10]]   # client 0 drops out permanently from round 10 on, counted from 0
