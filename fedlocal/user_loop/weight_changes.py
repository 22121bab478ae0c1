"""Notice that a script has loaded other weights between its last step and `finish`.

A checksum in every step would cost a pass over the model, so the first values of each trained
parameter stand for it. They are compared only at the end, and no step waits for the device.
"""

import torch
from torch import Tensor

from fedlocal.user_loop.model import UserModel, get_local_tensor
from fedlocal.utils.run_warnings import warn

_VALUES_PER_PARAMETER = 16


class WeightChanges:
    """Samples the weights around the script's code between `sync.step()` and the next step."""

    def __init__(self, model: UserModel) -> None:
        self._model = model
        self._addresses: list[int] = []
        self._views: list[Tensor] = []
        self.reset()

    def reset(self) -> None:
        """Forget the earlier steps."""
        self._after_step: Tensor | None = None
        # The samples at both ends of the latest interval between two steps.
        self._interval: tuple[Tensor, Tensor] | None = None

    def note_step_start(self) -> None:
        """Sample the weights before an optimizer changes them."""
        if self._after_step is not None:
            self._interval = self._after_step, self._sample()
            self._after_step = None

    def note_step_end(self) -> None:
        """Sample the weights as `sync.step()` leaves them."""
        self._after_step = self._sample()

    def check_unchanged(self) -> None:
        """Raise RuntimeError if the weights have changed since the last step.

        A script that also changes them between its steps, as by clipping, only gets a warning.
        """
        if self._after_step is None or _are_same(self._after_step, self._sample()):
            return
        problem = "the model's weights have changed since the last sync.step()"
        if self._interval is None or _are_same(*self._interval):
            raise RuntimeError(
                f"{problem}, and sync.finish() would replace them by the global model; call"
                " sync.finish() before you load weights"
            )
        warn(
            f"{problem}, and sync.finish() replaces them by the global model; clip weights before"
            " sync.step(), and load them after sync.finish()",
            stacklevel=3,
        )

    def _sample(self) -> Tensor:
        parameters = self._model.trained.values()
        # A script may assign `data`. A sharded parameter does not show the address of its values.
        addresses = [] if self._model.is_sharded else [one.data_ptr() for one in parameters]
        if not addresses or addresses != self._addresses:
            self._addresses = addresses
            self._views = [
                one.as_strided((min(one.numel(), _VALUES_PER_PARAMETER),), (1,))
                for one in map(get_local_tensor, parameters)
            ]
        return torch.cat(self._views)


def _are_same(first: Tensor, second: Tensor) -> bool:
    return torch.allclose(first, second, rtol=0, atol=0, equal_nan=True)
