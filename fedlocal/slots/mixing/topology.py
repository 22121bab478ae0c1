"""The kinds of communication graphs, with their links and their mixing weights.

A graph is a value that can be compared, hashed and pickled. Its matrices are built when the number
of nodes is known. Links are a sparse SciPy array [n, n], True where the row's node sends to the
column's. Row i of a mixing matrix W holds the weights with which node i averages its own and the
received models: x_i <- sum_j W[i, j] x_j.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache
from math import isqrt
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, get_args

import numpy as np
from numpy.typing import ArrayLike, NDArray

from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import check_integer
from fedlocal.utils.files.reading import read_npy, read_numeric_table
from fedlocal.vectors.rng import Purpose, create_generator

if TYPE_CHECKING:
    from scipy.sparse import csr_array

    Links = NDArray[np.bool_] | csr_array
    from scipy.sparse import csr_array


Matrix = NDArray[np.float64]
WeightScheme = Literal["metropolis", "uniform"]

# A random graph that is not connected is drawn again, at most this many times.
MAX_DRAWS = 1000


@dataclass(frozen=True)
class Graph(ABC):
    """Base class of communication graphs, which define who averages with whom in gossip.

    A graph provides a mixing matrix W [K, K] for each round, where K is the number of clients. W[i,
    j] is the weight that client i gives to the model of client j. Some graphs exist for any number
    of clients, others only for a fixed number.
    """

    @abstractmethod
    def matrix(self, round_index: int, num_clients: int) -> Matrix:
        """Return the mixing matrix of a round, [K, K].

        Raises:
            ValueError: There is no such graph with this number of nodes.
        """

    def rounds(self, num_clients: int) -> int:
        """Return the number of rounds after which the matrices repeat."""
        return 1

    def cycle(self, num_clients: int) -> Matrix:
        """Return the T mixing matrices that the graph uses in turn, [T, K, K]."""
        return np.stack([self.matrix(t, num_clients) for t in range(self.rounds(num_clients))])

    def links(self, round_index: int, num_clients: int) -> NDArray[np.bool_]:
        """Return a round's adjacency matrix [K, K], sender by receiver, without self-loops."""
        links = self.matrix(round_index, num_clients).T != 0
        np.fill_diagonal(links, False)
        return links

    def sparse_matrix(self, round_index: int, num_clients: int) -> csr_array:
        """Return `matrix` in sparse form; the caller must not modify the result."""
        from scipy.sparse import csr_array

        return csr_array(self.matrix(round_index, num_clients))

    def grid(self, num_clients: int) -> tuple[int, ...] | None:
        """Return the side lengths of a grid if the weights are invariant to shifts along it."""
        return None


@dataclass(frozen=True)
class Linked(Graph):
    """Base class of communication graphs whose mixing matrices are built in sparse form.

    Their memory then grows with the number of edges, not with the number of client pairs.
    """

    @abstractmethod
    def weighed(self, turn: int, num_clients: int) -> csr_array:
        """Build the sparse mixing matrix for round `turn` of the graph's cycle."""

    def matrix(self, round_index: int, num_clients: int) -> Matrix:
        turn = round_index % self.rounds(num_clients)
        return _build_mixing_matrix(self, turn, num_clients).toarray()

    def sparse_matrix(self, round_index: int, num_clients: int) -> csr_array:
        if type(self).matrix is not Linked.matrix:
            # A subclass has matrices of its own.
            return super().sparse_matrix(round_index, num_clients)
        return _build_mixing_matrix(self, round_index % self.rounds(num_clients), num_clients)


# Cached: every round needs a matrix, and some take longer to build than to apply.
@lru_cache(maxsize=16)
def _build_mixing_matrix(graph: Linked, cycle_index: int, num_clients: int) -> csr_array:
    """Build a graph's sparse mixing matrix for one index in its cycle; 0 for a static graph."""
    return graph.weighed(cycle_index, num_clients)


@dataclass(frozen=True)
class Named(Linked):
    """A static communication graph whose topology is selected by name.

    Attributes:
        name: A key of `TOPOLOGIES`, such as "ring" or "torus".
        weights: Scheme of the averaging weights, "metropolis" or "uniform".
    """

    name: str
    weights: WeightScheme = field(default="metropolis", kw_only=True)

    def __post_init__(self) -> None:
        _check_weight_scheme(self.weights)
        if self.name not in TOPOLOGIES:
            raise ValueError(f"the name must be one of {', '.join(TOPOLOGIES)}, got {self.name!r}")

    def __str__(self) -> str:
        return self.name

    def weighed(self, turn: int, num_clients: int) -> csr_array:
        return compute_mixing_weights(TOPOLOGIES[self.name](num_clients), self.weights)

    def grid(self, num_clients: int) -> tuple[int, ...] | None:
        if self.name == "torus":
            return _choose_torus_shape(num_clients)
        if self.name == "hypercube":
            return (2,) * len(_list_powers_of_two_below(num_clients))
        return None if self.name in ("star", "chain", "binary_tree") else (num_clients,)


@dataclass(frozen=True)
class OnePeerExponential(Linked):
    """A time-varying communication graph in which each node sends to one peer per round.

    Node i sends to node i + 1 in the first round, then to i + 2, i + 4, ..., modulo the number of
    nodes. The sequence restarts when the offset would reach the number of nodes.

    Reference: Assran et al. 2019. https://arxiv.org/abs/1811.10792
    """

    def __str__(self) -> str:
        return "one_peer_exponential"

    def rounds(self, num_clients: int) -> int:
        return max(1, len(_list_powers_of_two_below(num_clients)))

    def weighed(self, turn: int, num_clients: int) -> csr_array:
        return compute_mixing_weights(_build_circulant(num_clients, [2**turn]))

    def grid(self, num_clients: int) -> tuple[int, ...]:
        return (num_clients,)


@dataclass(frozen=True)
class ErdosRenyi(Linked):
    """A random communication graph in which each pair of clients is linked with probability p.

    The graph is redrawn until it is connected, and then stays the same in all rounds.

    Attributes:
        p: Probability of each link.
        seed: Random seed. The same seed and number of clients give the same graph.
        directed: Whether the two directions of a pair are drawn independently.
        weights: Scheme of the averaging weights. An undirected link gets 1 / (1 + d), where d is
            the larger degree of its two nodes ("metropolis") or the graph's largest degree
            ("uniform").
    """

    p: float = 0.5
    seed: int = 0
    directed: bool = field(default=False, kw_only=True)
    weights: WeightScheme = field(default="metropolis", kw_only=True)

    def __post_init__(self) -> None:
        _check_weight_scheme(self.weights)
        if not 0 < self.p <= 1:
            raise ValueError(f"p must be a probability in (0, 1], got {self.p}")
        if self.seed != int(self.seed):
            raise ValueError(f"the seed must be a whole number, got {self.seed}")

    def __str__(self) -> str:
        return f"erdos_renyi:{self.p:g}:{self.seed}" + ":directed" * self.directed

    def weighed(self, turn: int, num_clients: int) -> csr_array:
        links = _draw_connected_random_graph(num_clients, self.p, self.seed, self.directed)
        return compute_mixing_weights(links, self.weights)


@dataclass(frozen=True)
class RandomPairs(Graph):
    """A communication graph that pairs the clients at random, anew in every round.

    The two clients of a pair average their models. If the number of clients is odd, one client
    stays unpaired.

    Attributes:
        seed: Seed of the random pairing.
    """

    seed: int = 0

    def __post_init__(self) -> None:
        check_integer("the seed of random pairs", self.seed, 0)

    def __str__(self) -> str:
        return f"random_pairs:{self.seed}"

    def rounds(self, num_clients: int) -> int:
        """Return the number of rounds that checks and figures use, since the pairs never cycle."""
        return 32

    def matrix(self, round_index: int, num_clients: int) -> Matrix:
        return self.sparse_matrix(round_index, num_clients).toarray()

    def sparse_matrix(self, round_index: int, num_clients: int) -> csr_array:
        rng = create_generator(self.seed, Purpose.NEIGHBOUR, 0, round_index)
        order = rng.permutation(num_clients)
        links = build_links(num_clients, order[:-1:2], order[1::2], both_ways=True)
        return compute_mixing_weights(links)

    def mean_square(self, num_clients: int) -> float:
        """Return the expected fraction of the squared disagreement that remains after a round."""
        if num_clients % 2:
            return 0.5 if num_clients > 1 else 0.0
        return (num_clients - 2) / (2 * num_clients - 2)


@dataclass(frozen=True)
class Given(Graph):
    """A communication graph defined by mixing matrices that the user supplies.

    Each of the T matrices [K, K] holds the averaging weights of K clients. Round t uses matrix t
    modulo T.

    Attributes:
        entries: The T matrices as nested tuples; `Given.of` builds them from an array.
    """

    entries: tuple[tuple[tuple[float, ...], ...], ...]

    @classmethod
    def of(cls, matrix: ArrayLike) -> Given:
        """Return the graph of a matrix [K, K], or of a time-varying sequence [T, K, K]."""
        values = np.asarray(matrix, dtype=np.float64)
        values = values[None] if values.ndim == 2 else values
        if values.ndim != 3 or values.shape[1] != values.shape[2] or values.size == 0:
            raise ValueError(
                "a mixing matrix must be [K, K], or [T, K, K] for a time-varying graph, got shape"
                f" {np.shape(matrix)}"
            )
        if not np.isfinite(values).all():
            raise ValueError("the entries of a mixing matrix must be finite numbers")
        return cls(tuple(tuple(tuple(row) for row in one) for one in values.tolist()))

    def __str__(self) -> str:
        return "matrix"

    def rounds(self, num_clients: int) -> int:
        return len(self.entries)

    def matrix(self, round_index: int, num_clients: int) -> Matrix:
        matrix = np.array(self.entries[round_index % len(self.entries)])
        if len(matrix) != num_clients:
            size = len(matrix)
            raise ValueError(
                f"the mixing matrix is {size} x {size}, for {size} nodes, and there are"
                f" {num_clients} (clients and auxiliary variables)"
            )
        return matrix


def _check_weight_scheme(weights: str) -> None:
    """Raise ValueError unless a graph's weight scheme is "metropolis" or "uniform"."""
    if weights not in get_args(WeightScheme):
        raise ValueError(f"weights of a graph must be metropolis or uniform, got {weights!r}")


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


def _build_circulant(num_nodes: int, hops: list[int]) -> csr_array:
    """Return the adjacency matrix in which node i sends to node i + h for each h in `hops`.

    Node indices wrap around, modulo the number of nodes.

    >>> _build_circulant(3, [1]).toarray().astype(int).tolist()
    [[0, 1, 0], [0, 0, 1], [1, 0, 0]]
    """
    senders = np.repeat(np.arange(num_nodes), len(hops))
    offsets = np.tile(np.array(hops, dtype=np.int64), num_nodes)
    return build_links(num_nodes, senders, (senders + offsets) % num_nodes)


def _build_complete_graph(nodes: int) -> csr_array:
    """Return the adjacency matrix in which every node is linked to every other node."""
    from scipy.sparse import csr_array

    return csr_array(~np.eye(nodes, dtype=bool))


def _build_ring(nodes: int) -> csr_array:
    """Return the adjacency matrix that links every node to its two neighbors on a circle."""
    return _build_circulant(nodes, [1, -1])


def _choose_torus_shape(num_nodes: int) -> tuple[int, int]:
    """Return the (height, width) of the most nearly square grid with exactly this many nodes."""
    height = next(h for h in range(isqrt(num_nodes), 0, -1) if num_nodes % h == 0)
    if height == 1 and num_nodes > 3:
        raise ValueError(
            f"a torus needs a x b nodes with a, b >= 2, and {num_nodes} is prime; use another"
            " number of clients, or graph=ring"
        )
    return height, num_nodes // height


def _build_torus(nodes: int) -> csr_array:
    """Return the adjacency matrix of a 2D grid that wraps around and is as square as possible."""
    height, width = _choose_torus_shape(nodes)
    node_ids = np.arange(nodes)
    row, column = np.divmod(node_ids, width)
    right = row * width + (column + 1) % width
    below = (row + 1) % height * width + column
    return build_links(nodes, np.tile(node_ids, 2), np.concatenate([right, below]), both_ways=True)


def _build_star(nodes: int) -> csr_array:
    """Return the adjacency matrix of an undirected star, with node 0 at its center."""
    others = np.arange(1, nodes)
    return build_links(nodes, np.zeros_like(others), others, both_ways=True)


def _build_chain(nodes: int) -> csr_array:
    """Return the adjacency matrix of an undirected path, which links node i and node i + 1."""
    others = np.arange(1, nodes)
    return build_links(nodes, others - 1, others, both_ways=True)


def _build_binary_tree(nodes: int) -> csr_array:
    """Return the adjacency matrix of an undirected tree; node i has children 2i + 1 and 2i + 2."""
    others = np.arange(1, nodes)
    return build_links(nodes, (others - 1) // 2, others, both_ways=True)


def _list_powers_of_two_below(num_nodes: int) -> list[int]:
    """Return the powers of two below the number of nodes.

    >>> _list_powers_of_two_below(9)
    [1, 2, 4, 8]
    """
    return [2**k for k in range((num_nodes - 1).bit_length())]


def _build_exponential_graph(nodes: int) -> csr_array:
    """Return the directed adjacency matrix in which node i sends to i + 1, i + 2, i + 4, ...

    The offsets are the powers of two below the number of nodes, and node indices wrap around.
    """
    return _build_circulant(nodes, _list_powers_of_two_below(nodes))


def _build_hypercube(nodes: int) -> csr_array:
    """Return the adjacency matrix that links nodes whose indices differ in exactly one bit."""
    if nodes & (nodes - 1):
        raise ValueError(
            f"a hypercube needs a power of two of nodes, got {nodes}; use another number of"
            " clients, or graph=exponential"
        )
    bits = np.array(_list_powers_of_two_below(nodes), dtype=np.int64)
    senders = np.repeat(np.arange(nodes), len(bits))
    return build_links(nodes, senders, senders ^ np.tile(bits, nodes))


TOPOLOGIES: dict[str, Callable[[int], csr_array]] = {
    "complete": _build_complete_graph,
    "ring": _build_ring,
    "torus": _build_torus,
    "star": _build_star,
    "exponential": _build_exponential_graph,
    "hypercube": _build_hypercube,
    "chain": _build_chain,
    "binary_tree": _build_binary_tree,
}


def _draw_connected_random_graph(num_nodes: int, p: float, seed: int, directed: bool) -> csr_array:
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

    >>> compute_mixing_weights(_build_ring(4)).toarray().round(2).tolist()[0]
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
