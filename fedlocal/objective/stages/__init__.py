"""The stages of `build_objective`: placement, loss choice, inspection, assembly, verification."""
