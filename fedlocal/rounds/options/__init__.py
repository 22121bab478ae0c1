"""Options for the end of a run and for its best round."""
