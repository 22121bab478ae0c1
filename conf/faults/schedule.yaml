_target_: fedlocal.DropOut
_convert_: all
probability: 0.0
outages: [[3, 10, 40]]   # client 3 drops out in rounds 10 to 39, counted from 0
