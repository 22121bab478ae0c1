"""The peak memory of a site's worker over a whole run, in copies of the model."""

import os
import platform
import re
import signal
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pytest
from flwr.app import RecordDict

from fedlocal import RoundPlan
from fedlocal.builders.run import build
from fedlocal.flower.client_app import HANDLER_ENTRY_POINT
from fedlocal.flower.node.request import NodeRequest, OwnSite
from fedlocal.flower.node.worker import PROC, call_in_worker
from fedlocal.flower.protocol.handshake import encode_handshake
from fedlocal.flower.protocol.records import (
    Delivery,
    RunSpec,
    TrainRequest,
    encode_global_model,
    encode_run_end_notice,
    encode_train_request,
)
from fedlocal.flower.protocol.refusals import decode_refusal
from fedlocal.flower.protocol.run_comparison import digest_run_setup
from fedlocal.rounds.messages.payload import pack_broadcast
from fedlocal.rounds.simulation import init_run_state
from fedlocal.settings.compose import compose

ROUNDS = 3


def serve_run(folder: Path, width: int) -> None:
    """Send a run's handshake, rounds and closing message to the worker of this folder."""
    overrides = f"strategy=fedavg K=3 rounds={ROUNDS} H=2 model.hidden=[{width},{width}]"
    overrides += " device=cpu batch_order=round"
    sim = build(compose(overrides).cfg).simulation
    spec, ids = RunSpec(overrides, digest_run_setup(sim)), np.array([0])

    def send(kind: str, content: RecordDict) -> None:
        request = NodeRequest(kind, content, RecordDict(), 0, 3)
        assert (
            decode_refusal(
                call_in_worker(folder, HANDLER_ENTRY_POINT, request, OwnSite("a", str(folder)))[0]
            )
            is None
        )

    def write_request(index: int) -> RecordDict:
        plan = partial(RoundPlan, invited=ids, members=ids, steps=ids + 2, current=ids > 0)
        data = pack_broadcast(sim, init_run_state(sim)._replace(round_index=index), 0, True)
        delivery = Delivery(plan(round_index=index, first_step=0), ids - 1, ids, True, (data,))
        return encode_train_request(TrainRequest("run", spec, delivery))

    send("query", encode_handshake(spec, "run"))
    for index in range(ROUNDS):
        send("train", write_request(index))
    closing = {
        **encode_run_end_notice("run", True),
        **encode_global_model(sim, sim.start, (), ROUNDS),
    }
    send("evaluate", RecordDict({**write_request(ROUNDS), **closing}))


@pytest.mark.integration
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="measures glibc's allocator")
@pytest.mark.slow
def test_worker_holds_at_most_six_models() -> None:
    # The folder of pytest can be too long for a socket.
    with TemporaryDirectory(prefix="flw") as place:
        pid, peaks = call_in_worker(Path(place), "os:getpid"), []
        try:
            for width in (64, 4962):
                serve_run(Path(place), width)
                status = (PROC / str(pid) / "status").read_text()
                peaks.append(int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) << 10)
        finally:
            os.kill(pid, signal.SIGTERM)
    assert peaks[1] - peaks[0] <= 6 * 4 * 25e6
