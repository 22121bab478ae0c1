"""Run DP-SGD with noise drawn at the site, and charge the steps to the site's privacy budget.

Under a budget the run is built on placeholder rows, as on the server, and only `SiteGradients` gets
the table. So no check, digest, score or error of the run can depend on the rows.
"""

from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path
from traceback import print_exception

import numpy as np
import torch
from flwr.app import RecordDict

from fedlocal.data.arrays import match_device_and_float_dtype
from fedlocal.data.dataset import Dataset
from fedlocal.data.loaders.nodes.local_tables import read_and_preprocess_table
from fedlocal.flower.limits.budget import charge_privacy_budget, read_remaining_budget
from fedlocal.flower.limits.required_settings import (
    check_setting_value_allowed,
    read_pinned_preprocessing,
)
from fedlocal.flower.limits.settings import Limits
from fedlocal.flower.node.method_node import MethodNode
from fedlocal.flower.node.node import Node
from fedlocal.flower.node.store import NodeStore
from fedlocal.flower.protocol.handshake import (
    MAX_NOISE_FACTOR,
    NOISE,
    add_dp_settings_to_summary,
    read_expected_dp_settings,
)
from fedlocal.flower.protocol.records import TrainRequest
from fedlocal.flower.protocol.refusals import Declined
from fedlocal.methods.simulation import AnySimulation
from fedlocal.objective.steps.private_gradients import SiteGradients, StepAllowance
from fedlocal.rounds.privacy.checks import check_per_example_gradients
from fedlocal.rounds.privacy.example import SiteAccount
from fedlocal.rounds.privacy_accounting import MAX_NOISE, MIN_NOISE
from fedlocal.rounds.simulation import Simulation
from fedlocal.runtime.loop import Loop

# Clipping norms for which neither a gradient's norm nor the noise can underflow or overflow.
_CLIP_NORM_RANGE = 1e-6, 1e6
_BUDGET_RULE_TEXT = "its budget allow.epsilon"


def read_private_table(data_path: str, limits: Limits) -> Dataset:
    """Load and preprocess the table at the path `data_path`, for a site with a privacy budget.

    The preprocessing comes from the file that the site has fixed in `limits.preparation`, so no
    statistics are fitted on the private rows.

    Raises:
        Declined: The table cannot be loaded; the details are only printed locally.
    """
    try:
        return read_and_preprocess_table(
            Path(data_path).expanduser(), read_pinned_preprocessing(limits), finds_groups=False
        )
    except Exception as error:
        print_exception(error)
        raise Declined(
            f"{_BUDGET_RULE_TEXT} needs a table that fits its pinned file;"
            " the site's own log gives the reason"
        ) from error


def check_run_supports_dp_accounting(sim: AnySimulation, table: Dataset, limits: Limits) -> None:
    """Raise Declined unless the site's privacy budget can account for everything the run sends.

    `sim` is built on placeholder rows, and may use the real `table` only in DP-SGD steps.
    """
    if not (isinstance(sim, Simulation) and isinstance(sim.account, SiteAccount)):
        raise Declined(f"{_BUDGET_RULE_TEXT} admits only DP-SGD; give privacy=example")
    if sim.batch_order != "round":
        raise Declined(
            f"{_BUDGET_RULE_TEXT} admits only batches that the site draws; omit"
            f" batch_order={sim.batch_order}"
        )
    if sim.client_test is not None:
        raise Declined(f"{_BUDGET_RULE_TEXT} admits no scores; give evaluate.clients=false")
    if sim.adaptation is not None:
        raise Declined(
            f"{_BUDGET_RULE_TEXT} admits no fine-tuning without noise; use another method"
        )
    assert sim.objective.private is not None
    if not _CLIP_NORM_RANGE[0] <= sim.objective.private.clip <= _CLIP_NORM_RANGE[1]:
        raise Declined(
            f"{_BUDGET_RULE_TEXT} needs a privacy.clip"
            f" from {_CLIP_NORM_RANGE[0]:g} to {_CLIP_NORM_RANGE[1]:g}"
        )
    if sim.account.calibration is None and not MIN_NOISE <= sim.account.noise <= MAX_NOISE:
        raise Declined(
            f"{_BUDGET_RULE_TEXT} needs a privacy.noise from {MIN_NOISE:g} to {MAX_NOISE:g}"
        )
    if limits.delta * len(table.y_train) >= 1:
        raise Declined("its allow.delta must be far below 1 / rows, or it permits revealing a row")
    if table.num_classes:
        # Placeholders of one class would hide that the loss weights or ignores classes.
        labels = torch.arange(len(sim.objective.y), device=sim.start.device) % table.num_classes
        try:
            check_per_example_gradients(replace(sim, objective=replace(sim.objective, y=labels)))
        except ValueError as error:
            raise Declined(str(error)) from error


def enable_site_dp_sgd(node: Node, client: int, table: Dataset | None, limits: Limits) -> Node:
    """Return a copy of the node that trains with DP-SGD, calibrated for the site's row count.

    The node must hold exactly this `client`. `table` has the real rows if the site has a privacy
    budget, since `node` then holds only placeholder rows; otherwise it is None.
    """
    if node.clients.tolist() != [client]:
        raise Declined("each site is one client, so K must be the number of sites")
    sim = node.sim
    account = sim.account
    objective = sim.objective
    seeded_gradients = sim.objective.private
    assert isinstance(account, SiteAccount) and seeded_gradients is not None
    site_noise = account.calibrate(client)
    reader = objective.reader
    rows = sim.clients.examples(client)
    remaining_budget = None if table is None else read_remaining_budget(limits)
    if table is not None:
        x = match_device_and_float_dtype(table.x_train, sim.start, "x")
        y = match_device_and_float_dtype(table.y_train, sim.start, "y")
        reader = replace(reader, x=x, y=y)
        rows = np.arange(len(y))
    private = SiteGradients(
        seeded_gradients.clip,
        site_noise.noise,
        seeded_gradients.has_float64,
        rate=site_noise.rate,
        reader=reader,
        rows=rows,
        allowance=None if table is None else StepAllowance(),
    )
    sim = replace(sim, objective=replace(objective, private=private), runtime=Loop())
    outline = add_dp_settings_to_summary(node.outline, site_noise, remaining_budget)
    return replace(node, sim=sim, outline=outline)


def apply_requested_noise_increase(node: Node, content: RecordDict, limits: Limits) -> Node:
    """Return the node with the higher DP-SGD noise multiplier that the server's message requests.

    More noise lets a run fit the site's privacy budget. The node is returned unchanged unless its
    noise was calibrated, and `content` raises it by a factor of at most `MAX_NOISE_FACTOR`.
    """
    private = get_site_dp_mechanism(node)
    if private is None or NOISE not in content:
        return node
    noise = read_expected_dp_settings(content).noise
    sim = node.sim
    is_calibrated = isinstance(sim.account, SiteAccount) and sim.account.calibration is not None
    if not (is_calibrated and private.noise < noise <= MAX_NOISE_FACTOR * private.noise):
        return node
    check_setting_value_allowed("privacy.noise", noise, limits)
    objective = replace(sim.objective, private=replace(private, noise=noise))
    return replace(node, sim=replace(sim, objective=objective))


def get_site_dp_mechanism(node: Node | MethodNode) -> SiteGradients | None:
    """Return the object that clips the node's gradients and adds site-generated DP-SGD noise.

    The result is None if the run has no DP-SGD, or derives its noise from the run's seed.
    """
    private = node.sim.objective.private if isinstance(node, Node) else None
    return private if isinstance(private, SiteGradients) else None


def has_secret_dp_noise(node: Node) -> bool:
    """Return whether the node adds non-negligible DP-SGD noise that the server cannot know."""
    private = get_site_dp_mechanism(node)
    return private is not None and private.noise >= MIN_NOISE


def check_dp_sgd_request(node: Node, request: TrainRequest, content: RecordDict) -> None:
    """Raise Declined if a request to a DP-SGD node conflicts with the privacy accounting.

    The request must be for the site's own client, and not for raw gradients. The site's noise and
    sampling rate must be at least as private as those that the server states in `content`, its raw
    message. Nodes that generate no DP-SGD noise of their own are not checked.
    """
    if (private := get_site_dp_mechanism(node)) is None:
        return
    plan = request.delivery.plan
    expected = read_expected_dp_settings(content)
    if plan.gradients_only or (plan.scores and node.sim.client_test is None):
        raise Declined("it sends only the results of DP-SGD steps in this run")
    if plan.members.tolist() not in ([], [*node.clients]) or plan.steps.shape != plan.members.shape:
        raise Declined("the request is not for its own client")
    if plan.steps.any() and not (private.noise >= expected.noise and private.rate <= expected.rate):
        raise Declined(
            f"it now has noise {private.noise:g} at sampling rate {private.rate:g}, and the run"
            f" accounts for {expected.noise:g} at {expected.rate:g}; restore its earlier software"
        )


def charge_steps_to_privacy_budget(
    node: Node, store: NodeStore, request: TrainRequest, limits: Limits
) -> AbstractContextManager[None]:
    """Deduct the cost of a request's DP-SGD steps from the site's privacy budget, if it has one.

    The request is first decoded against the node's `store`, so a damaged or stale one costs
    nothing.

    Returns:
        A context manager within which the paid number of steps may run. It does nothing at a site
        without a budget.
    """
    private = get_site_dp_mechanism(node)
    steps = request.delivery.plan.steps
    if private is None or private.allowance is None or len(steps) == 0:
        return nullcontext()
    if steps[0] < 1:
        raise Declined("the request has no steps")
    # A damaged or stale request fails here, at no cost.
    _ = node.receive_broadcast(store, request.delivery).states
    charge_privacy_budget(limits, request.run, private.noise, private.rate, int(steps[0]))
    return private.allowance.grant(int(steps[0]))
