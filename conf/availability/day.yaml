_target_: fedlocal.Day
day_seconds: 86400  # length of a day, in simulated seconds
zones: 1            # number of equally spaced time zones; each client is in a random zone
spread: 0.5         # how much the clients differ in availability; with 0 they are all equal
wait_seconds: 1.0   # simulated duration of a round in which no client is available
