"""Python runs this file first in the processes that tests start; see `tests/conftest.py`."""

import gc

# With the default, garbage collection takes a tenth of the time of importing torch or Flower.
gc.set_threshold(50_000, 20, 20)
