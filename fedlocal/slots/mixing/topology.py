"""Graph topologies as sparse SciPy arrays [n, n], True where the row's node sends to the column's.

`compute_mixing_weights` turns links into a mixing matrix [n, n], in which a row holds the weights
with which its node averages its own and the received models. Both arrays store only the links, not
all pairs.
"""

from math import isqrt
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from numpy.typing import NDArray

from fedlocal.utils.arrays import IntArray
from fedlocal.utils.files.reading import read_npy, read_numeric_table
from fedlocal.vectors.rng import Purpose, create_generator

if TYPE_CHECKING:
    from scipy.sparse import csr_array

    Links = NDArray[np.bool_] | csr_array

Matrix = NDArray[np.float64]
WeightScheme = Literal["metropolis", "uniform"]

# A random graph that is not connected is drawn again, at most this many times.
MAX_DRAWS = 1000


def build_links(
    nodes: int, senders: IntArray, receivers: IntArray, both_ways: bool = False
) -> csr_array:
    """Return the sparse adjacency matrix with an edge from each senders[i] to receivers[i].

    Self-loops are dropped. With `both_ways`, the reverse of every edge is added.
    """
    from scipy.sparse import csr_array

    is_distinct = senders != receivers
    pairs = senders[is_distinct], receivers[is_distinct]
    links = csr_array((np.ones(len(pairs[0]), dtype=bool), pairs), shape=(nodes, nodes))
    return links + links.T if both_ways else links


def build_circulant(num_nodes: int, hops: list[int]) -> csr_array:
    """Return the adjacency matrix in which node i sends to node i + h for each h in `hops`.

    Node indices wrap around, modulo the number of nodes.

    >>> build_circulant(3, [1]).toarray().astype(int).tolist()
    [[0, 1, 0], [0, 0, 1], [1, 0, 0]]
    """
    senders = np.repeat(np.arange(num_nodes), len(hops))
    offsets = np.tile(np.array(hops, dtype=np.int64), num_nodes)
    return build_links(num_nodes, senders, (senders + offsets) % num_nodes)


def build_complete_graph(nodes: int) -> csr_array:
    """Return the adjacency matrix in which every node is linked to every other node."""
    from scipy.sparse import csr_array

    return csr_array(~np.eye(nodes, dtype=bool))


def build_ring(nodes: int) -> csr_array:
    """Return the adjacency matrix that links every node to its two neighbors on a circle."""
    return build_circulant(nodes, [1, -1])


def choose_torus_shape(num_nodes: int) -> tuple[int, int]:
    """Return the (height, width) of the most nearly square grid with exactly this many nodes.

    Raises:
        ValueError: The number of nodes is a prime above 3.
    """
    height = next(h for h in range(isqrt(num_nodes), 0, -1) if num_nodes % h == 0)
    if height == 1 and num_nodes > 3:
        raise ValueError(
            f"a torus needs a x b nodes with a, b >= 2, and {num_nodes} is prime; use another"
            " number of clients, or graph=ring"
        )
    return height, num_nodes // height


def build_torus(nodes: int) -> csr_array:
    """Return the adjacency matrix of a 2D grid that wraps around and is as square as possible."""
    height, width = choose_torus_shape(nodes)
    node_ids = np.arange(nodes)
    row, column = np.divmod(node_ids, width)
    right = row * width + (column + 1) % width
    below = (row + 1) % height * width + column
    return build_links(nodes, np.tile(node_ids, 2), np.concatenate([right, below]), both_ways=True)


def build_star(nodes: int) -> csr_array:
    """Return the adjacency matrix of an undirected star, with node 0 at its center."""
    others = np.arange(1, nodes)
    return build_links(nodes, np.zeros_like(others), others, both_ways=True)


def build_chain(nodes: int) -> csr_array:
    """Return the adjacency matrix of an undirected path, which links node i and node i + 1."""
    others = np.arange(1, nodes)
    return build_links(nodes, others - 1, others, both_ways=True)


def build_binary_tree(nodes: int) -> csr_array:
    """Return the adjacency matrix of an undirected tree; node i has children 2i + 1 and 2i + 2."""
    others = np.arange(1, nodes)
    return build_links(nodes, (others - 1) // 2, others, both_ways=True)


def list_powers_of_two_below(num_nodes: int) -> list[int]:
    """Return the powers of two below the number of nodes.

    >>> list_powers_of_two_below(9)
    [1, 2, 4, 8]
    """
    return [2**k for k in range((num_nodes - 1).bit_length())]


def build_exponential_graph(nodes: int) -> csr_array:
    """Return the directed adjacency matrix in which node i sends to i + 1, i + 2, i + 4, ...

    The offsets are the powers of two below the number of nodes, and node indices wrap around.
    """
    return build_circulant(nodes, list_powers_of_two_below(nodes))


def build_hypercube(nodes: int) -> csr_array:
    """Return the adjacency matrix that links nodes whose indices differ in exactly one bit.

    Raises:
        ValueError: The number of nodes is not a power of two.
    """
    if nodes & (nodes - 1):
        raise ValueError(
            f"a hypercube needs a power of two of nodes, got {nodes}; use another number of"
            " clients, or graph=exponential"
        )
    bits = np.array(list_powers_of_two_below(nodes), dtype=np.int64)
    senders = np.repeat(np.arange(nodes), len(bits))
    return build_links(nodes, senders, senders ^ np.tile(bits, nodes))


def draw_connected_random_graph(num_nodes: int, p: float, seed: int, directed: bool) -> csr_array:
    """Return the adjacency matrix of a connected Erdos-Renyi graph with edge probability `p`.

    A graph that is not connected is redrawn; after `MAX_DRAWS` attempts, ValueError is raised. With
    `directed`, the two directions of a pair of nodes are drawn independently.
    """
    # This stream is otherwise unused: client sampling draws from keys, not from a generator.
    rng = create_generator(seed, Purpose.SAMPLING)
    for _ in range(MAX_DRAWS):
        # Draw row by row, which needs less memory than the full matrix.
        rows = [np.flatnonzero(rng.random(num_nodes) < p) for _ in range(num_nodes)]
        if not directed:
            rows = [row[row > node] for node, row in enumerate(rows)]
        senders = np.repeat(np.arange(num_nodes), [len(row) for row in rows])
        links = build_links(num_nodes, senders, np.concatenate(rows), both_ways=not directed)
        if find_unreachable_pair(links) is None:
            return links
    raise ValueError(
        f"none of {MAX_DRAWS} random graphs with p={p} on {num_nodes} nodes was connected; a p"
        f" above log(n) / n = {np.log(num_nodes) / num_nodes:.2g} usually is"
    )


def find_unreachable_pair(adjacency: csr_array) -> tuple[int, int] | None:
    """Return two nodes (source, target) such that no path leads from the source to the target.

    `adjacency` is the graph's adjacency matrix. The result is None if the graph is strongly
    connected.
    """
    from scipy.sparse.csgraph import breadth_first_order

    # All pairs have a path if node 0 reaches all and all reach node 0.
    node_ids = np.arange(adjacency.diagonal().size)
    for edges in (adjacency, adjacency.T):
        reached = breadth_first_order(edges, 0, return_predecessors=False)
        if len(reached) < len(node_ids):
            other = int(np.setdiff1d(node_ids, reached)[0])
            return (0, other) if edges is adjacency else (other, 0)
    return None


def compute_mixing_weights(adjacency: csr_array, scheme: WeightScheme = "metropolis") -> csr_array:
    """Return the gossip averaging weights W [n, n] for a graph's `adjacency` matrix.

    W[i, j] is the weight that node i gives to the model of node j. With "metropolis", an edge gets
    1 / (1 + the larger degree of its two nodes). With "uniform", it gets 1 / (1 + the largest
    degree of any node). Metropolis weights do not exist for directed links: every sender then
    splits its weight evenly, so columns sum to 1 but rows may not. The remainder of a column is the
    sender's weight for itself.

    >>> compute_mixing_weights(build_ring(4)).toarray().round(2).tolist()[0]
    [0.33, 0.33, 0.0, 0.33]
    """
    from scipy.sparse import csr_array

    senders, receivers = adjacency.nonzero()
    degree = adjacency.sum(1)
    if scheme == "uniform":
        degree = np.full_like(degree, degree.max())
    link_degrees = degree[senders]
    if (adjacency != adjacency.T).nnz == 0:
        link_degrees = np.maximum(link_degrees, degree[receivers])
    link_weights = 1 / (1.0 + link_degrees)
    self_weights = 1 - np.bincount(senders, link_weights, len(degree))
    node_ids = np.arange(len(degree), dtype=senders.dtype)
    indices = np.concatenate([receivers, node_ids]), np.concatenate([senders, node_ids])
    return csr_array((np.concatenate([link_weights, self_weights]), indices), shape=adjacency.shape)


def networkx_to_adjacency(graph: Any) -> csr_array:
    """Convert a networkx graph to a boolean adjacency matrix, in the order of `graph.nodes`.

    Edge weights and self-loops are ignored.
    """
    index = {node: i for i, node in enumerate(graph.nodes)}
    pairs = np.array([(index[one], index[other]) for one, other in graph.edges()], dtype=np.int64)
    senders, receivers = pairs.reshape(-1, 2).T
    return build_links(len(index), senders, receivers, both_ways=not graph.is_directed())


def read_mixing_matrix(path: Path) -> Matrix:
    """Read a user's matrix of gossip weights from a .npy file or a text file such as a CSV."""
    if path.suffix == ".npy":
        return read_npy(path)
    return np.array(read_numeric_table(path), ndmin=2)
