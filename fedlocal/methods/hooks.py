"""Call a method's hooks with seeded random numbers, and say where an error happened."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from contextvars import copy_context
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

from fedlocal.methods.method import Method, listen_for_lr_reads, overrides_hook
from fedlocal.objective.network.frozen import QuantizedBase
from fedlocal.objective.randomness.seeding import use_seeded_global_generators
from fedlocal.utils.checks import HookError, MethodError
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.run_warnings import warn
from fedlocal.utils.snapshot import Snapshot
from fedlocal.utils.torch_private import (
    Accessors,
    count_inplace_writes,
    list_torch_state_accessors,
    reset_autocast_nesting,
    restore_autocast_nesting,
)
from fedlocal.vectors.global_rng import use_global_seed
from fedlocal.vectors.rng import Purpose, create_generator

# The position of a hook selects its random numbers, so only append.
HOOKS = ("setup_server", "setup_client", "broadcast", "train", "aggregate", "evaluate")
# Approximate number of elements compared to detect a change in a large tensor on `self`.
_NUM_COMPARED_ELEMENTS = 1 << 12


class HookCall(NamedTuple):
    """Identifies one call of a hook, for seeding and for error messages.

    Attributes:
        hook: The hook's name.
        round: The number of the round, from 1; 0 during setup.
        client: The client's id; None if the call concerns no client.
    """

    hook: str
    round: int = 0
    client: int | None = None


class HookRunner:
    """Calls the hooks of a `fedlocal.Method` with seeded random generators.

    After each call, it checks that the hook has not modified what all clients share: the method's
    attributes, the public data and quantized weights.

    Attributes:
        has_read_lr: Whether any hook in this process has read `Method.lr`.
    """

    def __init__(
        self, method: Method, seed: int, device: torch.device, public: Any, model: nn.Module | None
    ) -> None:
        self._method = method
        self._seed = seed
        self._device = device
        classes = [kind for kind in type(method).__mro__ if kind not in (Method, object)]
        self._settings = Snapshot(method, _NUM_COMPARED_ELEMENTS, classes)
        self._public = public
        self._warned_topics = set[str]()
        self._quantized_base = QuantizedBase(nn.Module() if model is None else model)
        self.has_read_lr = False

    def warn_once(self, topic: str, message: str) -> None:
        """Warn about the method, unless this process has warned about the topic."""
        if topic not in self._warned_topics:
            self._warned_topics.add(topic)
            warn(f"{type(self._method).__name__}: {message}", stacklevel=2)

    def refuse_lost_state(self, topic: str, message: str) -> None:
        """Refuse a method whose state would be lost; if the user accepts that, warn once."""
        if topic not in self._warned_topics:
            refuse_deviation("model_state", f"{type(self._method).__name__}: {message}")
            self._warned_topics.add(topic)

    def run(self, call: HookCall, *arguments: Any) -> Any:
        """Call a hook with seeded random generators, and return its result.

        Call this inside a `locate_errors` block.
        """
        participant = 0 if call.client is None else call.client + 1
        rng = create_generator(self._seed, Purpose.HOOKS, participant, call.round)
        seed = int(rng.integers(1 << 32, size=HOOKS.index(call.hook) + 1)[-1])
        device_seeding = nullcontext()
        if self._device.type != "cpu":
            key = torch.tensor(seed, device="cpu")
            device_seeding = use_seeded_global_generators(key, self._device)
        writes_before = self._count_public_writes()
        with (
            use_default_torch_modes(self._device),
            use_global_seed(seed),
            device_seeding,
            listen_for_lr_reads(self._record_lr_read),
            torch.set_grad_enabled(call.hook != "evaluate"),
        ):
            result = getattr(self._method, call.hook)(*arguments)
        self.check_method_unchanged(call)
        if self._count_public_writes() != writes_before:
            raise MethodError("the public data, which all share, were changed; change a clone()")
        if self._quantized_base.parameters and overrides_hook(self._method, call.hook):
            self._quantized_base.check("the initial model")
        return result

    def check_method_unchanged(self, call: HookCall) -> None:
        """Raise MethodError, and undo the change, if a hook modified an attribute of the method."""
        if changed := self._settings.find_change():
            self._settings.restore()
            role = "client" if call.hook in ("setup_client", "train") else "server"
            with self.locate_errors(call):
                raise MethodError(
                    f"{changed} has changed, but self holds only settings, which are neither stored"
                    f" nor sent; keep the value in {role}.state"
                )

    @contextmanager
    def locate_errors(self, call: HookCall) -> Iterator[None]:
        """Add the hook, client and round to an error raised in the block, unless it has them."""
        try:
            # A client trains inside `aggregate`, where fedlocal's reads of `lr` must not count.
            with listen_for_lr_reads(None):
                yield
        except Exception as error:
            if not getattr(error, "is_located", False):
                client = "" if call.client is None else f", client {call.client}"
                when = f", round {call.round}" if call.round else ""
                place = f"{type(self._method).__name__}.{call.hook}{client}{when}"
                if isinstance(error, HookError):
                    error.args = (f"{place}: {error}",)
                else:
                    error.add_note(f"in {place}")
                vars(error)["is_located"] = True
            raise

    def _record_lr_read(self) -> None:
        """Record that a hook has read `Method.lr`."""
        self.has_read_lr = True

    def _count_public_writes(self) -> int:
        """Return the number of in-place writes to the public data; 0 unless it is a tensor."""
        return count_inplace_writes(self._public) if isinstance(self._public, torch.Tensor) else 0


@contextmanager
def use_default_torch_modes(device: torch.device) -> Iterator[None]:
    """Enable gradients, and disable inference mode and autocast, within the block."""
    with ExitStack() as stack:
        if torch.is_inference_mode_enabled():
            stack.enter_context(torch.inference_mode(False))
        stack.enter_context(torch.enable_grad())
        for kind in filter(torch.is_autocast_enabled, {"cpu", device.type}):
            torch.set_autocast_enabled(kind, False)
            stack.callback(torch.set_autocast_enabled, kind, True)
        # Only the outermost autocast clears the cache of cast weights, even if it is disabled.
        stack.callback(restore_autocast_nesting, reset_autocast_nesting())
        yield


class ContextSnapshot:
    """A snapshot of torch's global settings and the context variables, in which to run code later.

    Simulated clients train while the server's `aggregate` hook iterates over their replies. Running
    them in an earlier snapshot keeps that hook's contexts, such as autocast, from affecting them.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._settings = _list_torch_setting_accessors(device.type)
        self._values = self._read_settings()
        self._variables = copy_context()

    def run(self, function: Callable[[], Any]) -> Any:
        """Call a function outside all contexts entered since this object was created."""
        with ExitStack() as stack:
            for (get, put), outer in zip(self._settings, self._values, strict=True):
                if (inner := get()) != outer:
                    put(outer)
                    stack.callback(put, inner)
            stack.enter_context(use_default_torch_modes(self._device))
            result = self._variables.run(function)
            # A global flag that one client sets holds for the next, as in a plain loop.
            self._values = self._read_settings()
            return result

    def _read_settings(self) -> list[Any]:
        """Return the current value of each tracked torch setting."""
        return [get() for get, _ in self._settings]


def _list_torch_setting_accessors(device_type: str) -> list[Accessors]:
    """Return (getter, setter) for each global torch setting that a context manager may change.

    Examples are the cuDNN flags and the autocast dtype of the device type `device_type`.
    """
    cuda = torch.backends.cuda
    cudnn = torch.backends.cudnn
    mkldnn = torch.backends.mkldnn
    flags = [(cudnn, name) for name in ("enabled", "benchmark", "deterministic")]
    flags += [(mkldnn, "enabled"), (mkldnn, "deterministic")]
    return [
        *list_torch_state_accessors(),
        (torch.get_default_dtype, torch.set_default_dtype),
        (
            partial(torch.get_autocast_dtype, device_type),
            partial(torch.set_autocast_dtype, device_type),
        ),
        (torch.is_autocast_cache_enabled, torch.set_autocast_cache_enabled),
        (torch.get_deterministic_debug_mode, torch.set_deterministic_debug_mode),
        *((partial(getattr, *flag), partial(setattr, *flag)) for flag in flags),
        *(
            (getattr(cuda, f"{kernel}_sdp_enabled"), getattr(cuda, f"enable_{kernel}_sdp"))
            for kernel in ("flash", "mem_efficient", "math", "cudnn")
        ),
    ]
