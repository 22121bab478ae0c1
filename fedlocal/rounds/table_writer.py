"""Write the client states to their table as the groups of a round finish."""

from fedlocal.rounds.client_table import ClientTable
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.buffer_pool import BufferPool
from fedlocal.vectors.trees import Tree, take, tree_map

# A new table takes time for each of the K clients, so it is made once this many bytes of new
# states per client are waiting.
FLUSH_BYTES_PER_CLIENT = 64


class TableWriter:
    """Writes new client states to a `ClientTable` in batches, as groups of clients finish training.

    Each write produces a new table. The writer keeps only the latest, so that replaced states can
    be freed. Other threads may `take` the states of clients that have not been `put`.
    """

    def __init__(self, table: ClientTable, spill: str | None, pool: BufferPool) -> None:
        self._table = table
        self._spill = spill
        self._pool = pool
        self._pending_blocks: list[tuple[IntArray, Tree]] = []
        self._num_pending = 0
        self.uses_pool = table.has_large_states and spill is None

    def take(self, ids: IntArray) -> Tree:
        """Return the states of these clients before the round, every tensor [n, ...]."""
        return self._table.take(ids)

    def put(self, ids: IntArray, states: Tree) -> None:
        """Store the new states of these clients, every tensor [n, ...]."""
        if self.uses_pool:
            for index in range(len(ids)):
                row = slice(index, index + 1)
                self._pending_blocks.append(
                    (ids[row], tree_map(self._pool.ensure_pooled, take(states, row)))
                )
        elif not self._table.is_empty:
            self._pending_blocks.append((ids, states))
        self._num_pending += len(ids)
        if self._num_pending * self._table.state_nbytes >= FLUSH_BYTES_PER_CLIENT * len(
            self._table
        ):
            self.flush()

    def flush(self) -> ClientTable:
        """Write the pending states, and return the updated table."""
        self._table = self._table.put_blocks(self._pending_blocks, self._spill)
        self._pending_blocks = []
        self._num_pending = 0
        return self._table
