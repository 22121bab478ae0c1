"""Federated and distributed training algorithms, each a function that returns a `Strategy`.

Each algorithm has one file, which defines a function with the same name. The package exports the
function under that name: `from strategies import vrl_sgd` imports the function, and Hydra's
`_target_: strategies.vrl_sgd` refers to it too. To add an algorithm to the package, add a file.

Many strategies share these arguments:

- `lr`: Learning rate of the clients, a number or a schedule (`fedlocal.slots.Rate`).
- `period`: Number of local steps per round (H), a number or a schedule (`fedlocal.slots.Period`).
- `epochs`: Number of local epochs per round, which overrides `period` unless it is None.
- `momentum`: Momentum of the clients' SGD, in [0, 1).
- `nesterov`: Whether the clients use Nesterov momentum.
- `weight_decay`: Weight decay of the clients' optimizer. With SGD, it is the factor of the L2 term
  that is added to every gradient. With AdamW, it is decoupled from the gradient.
- `buffers`: What happens to the clients' momentum buffers after each round: "keep", "reset" or
  "average".
- `weights`: Aggregation weights of the clients: "uniform", "examples" for their numbers of training
  examples, or "batch_size" for the examples in their mini-batches. None, the default, is
  "examples", unless a setting needs equal weights (`Strategy.fill_weights`).
- `uplink`, `downlink`: Compressors of the clients' uploads and of the server's broadcast.
- `graph`: Communication graph, a name or an object (see `fedlocal.slots.mixing.as_graph`).
"""

from importlib import import_module
from pkgutil import iter_modules

for _module in iter_modules(__path__):
    if not (_name := _module.name).startswith("_"):
        globals()[_name] = getattr(import_module(f"{__name__}.{_name}"), _name)
