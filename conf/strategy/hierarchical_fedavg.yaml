_target_: strategies.hierarchical_fedavg
lr: ${lr}
period: ${H}
regions: 2          # number of regions (blocks of consecutive clients), or the region of each
                    # client, such as [0,0,1]; see clock=regions
global_every: 2     # rounds between two global aggregations of the regional models
epochs: null        # local epochs per round; overrides period unless null
momentum: 0.0
weight_decay: 0.0
weights: examples   # aggregation weights: examples, uniform or batch_size
nesterov: false
