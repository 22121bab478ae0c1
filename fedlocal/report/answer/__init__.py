"""The answer of a sweep with a target: which configuration reaches it soonest."""
