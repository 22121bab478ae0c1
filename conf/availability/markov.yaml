_target_: fedlocal.Markov
arrive: 0.1       # probability that an unavailable client is available in the next round
leave: 0.1        # probability that an available client is unavailable in the next round
wait_seconds: 1.0 # simulated duration of a round in which no client is available
