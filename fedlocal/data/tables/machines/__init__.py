"""Tables on several machines, which prepare theirs alike while no row leaves any of them."""
