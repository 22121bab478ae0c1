_target_: fedlocal.rounds.extensions.availability.Day
day_seconds: 86400  # simulated seconds of a day
zones: 1            # time zones, equally spaced; each client is in a random one
spread: 0.5         # how much some clients are available more often than others; 0: not at all
wait_seconds: 1.0   # simulated seconds of a round in which nobody is available
