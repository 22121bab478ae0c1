"""Move a ReLU behind the max pooling that follows it, where the images are smaller."""

from operator import getitem

import torch
from torch.fx import GraphModule, Node

from fedlocal.runtime.tracing.graph_passes import depends_on_strides, writes

aten = torch.ops.aten

# The users of such a ReLU: the pooling, its gradient, and the ReLU's own gradient.
_USERS = (
    aten.max_pool2d_with_indices.default,
    aten.max_pool2d_with_indices_backward.default,
    aten.threshold_backward.default,
)


def pool_before_relu(graph: GraphModule) -> None:
    """Exchange each ReLU with its pooling, and their gradients, if nothing else reads the ReLU.

    Results are equal to the bit: a window has the same maximum if that is positive, and no gradient
    otherwise. A graph that writes into a tensor or depends on strides stays as it is.
    """
    if writes(graph) or depends_on_strides(graph):
        return
    for relu in graph.graph.find_nodes(op="call_function", target=aten.relu.default):
        users = {user.target: user for user in relu.users}
        if len(relu.users) == len(_USERS) and users.keys() == {*_USERS}:
            _exchange(relu, *(users[target] for target in _USERS))
    graph.graph.eliminate_dead_code()
    graph.recompile()


def _exchange(relu: Node, pooling: Node, unpooling: Node, masking: Node) -> None:
    results = {user.args[1]: user for user in pooling.users if user.target is getitem}
    if results.keys() != {0, 1}:
        return
    maxima, indices = results[0], results[1]
    is_chain = [*unpooling.users] == [masking] and masking.args == (unpooling, relu, 0)
    # The indices of windows without a positive value change, so no other node may read them.
    if not is_chain or [*indices.users] != [unpooling] or unpooling.args[0] is relu:
        return
    graph = relu.graph
    with graph.inserting_after(maxima):
        rectified = graph.call_function(aten.relu.default, (maxima,))
    maxima.replace_all_uses_with(rectified, lambda user: user is not rectified)
    with graph.inserting_before(unpooling):
        masked = graph.call_function(masking.target, (unpooling.args[0], rectified, 0))  # type: ignore[arg-type]
    rectified.meta["val"] = masked.meta["val"] = maxima.meta["val"]
    unpooling.update_arg(0, masked)
    masking.replace_all_uses_with(unpooling)
    relu.replace_all_uses_with(relu.all_input_nodes[0])
