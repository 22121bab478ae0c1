_target_: fedlocal.rounds.extensions.availability_trace.read_trace
path: ???             # table with the columns client, start and end, in seconds; or FedScale's form
repeat_seconds: null  # time after which it begins again; null: the file's own, a table has none
