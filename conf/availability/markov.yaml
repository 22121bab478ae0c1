_target_: fedlocal.rounds.extensions.availability.Markov
arrive: 0.1       # probability that an absent client is there in the next round
leave: 0.1        # probability that an available one is not
wait_seconds: 1.0 # simulated seconds of a round in which nobody is available
