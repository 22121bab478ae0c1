"""Model metrics that a `_target_` can name."""

import torch

import fedlocal


@fedlocal.ModelMetric
def count_hits(model, batches, scale=1):
    hits = torch.cat([model(x).argmax(1) == y for x, y in batches]).double()
    return {"exact_match": scale * hits.mean(), "rows": len(hits)}
