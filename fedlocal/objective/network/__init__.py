"""The copies of a user's model that a run trains and evaluates."""
