"""Build a run from its composed settings: its data, clients, model and algorithm."""
