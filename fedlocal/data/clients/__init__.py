"""The clients of a run: their examples, and the mini-batches that they draw from them."""
