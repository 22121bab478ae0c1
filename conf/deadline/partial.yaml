_target_: fedlocal.Deadline
seconds: 0.25   # time limit in simulated seconds, from the broadcast to the last upload
# A slow client takes as many local steps as leave time for its upload, and sends no update if no
# step fits.
late: partial
