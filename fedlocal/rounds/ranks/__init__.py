"""Rounds whose clients are divided between the processes (ranks) of `runtime=distributed`."""
