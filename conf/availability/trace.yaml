_target_: fedlocal.read_availability
# Table with the columns client, start and end (in seconds), or a trace in FedScale's format.
path: ???
# Time after which the trace repeats; null takes the period from the file, and a table has no
# period.
repeat_seconds: null
