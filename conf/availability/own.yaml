# Your own availability: availability=own availability._target_=mine.Shifts for mine.py in the working directory.
# A class that
# inherits from fedlocal.rounds.extensions.availability.Availability; +availability.size=3 adds keywords.
_target_: ???
