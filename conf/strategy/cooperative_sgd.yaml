_target_: strategies.cooperative_sgd
lr: ${lr}
period: ${H}
graph: complete     # or ring, torus, star, exponential, hypercube, one_peer_exponential,
                    # erdos_renyi:0.5:0 (edge probability and seed), a mixing matrix, or a .npy,
                    # .csv or .txt file with a matrix
auxiliary: 0        # number of nodes without data; they are the last nodes of the graph
order: adapt_then_combine   # average after the local steps; or combine_then_adapt
momentum: 0.0
nesterov: false
weight_decay: 0.0
