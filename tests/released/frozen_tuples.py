"""Which tuples of a release keep their fields: the public, documented and stored ones."""

from fedlocal._compat.import_hooks import find_current_name
from tests.released import surface

# Checkpoints hold the states and messages of all components.
COMPONENT_PACKAGES = ("strategies.", "fedlocal.slots.")
# The other tuples in checkpoints, pickled results, the states of nodes and the files of a run.
STORED = (
    "fedlocal.flower.node.NodeState",
    "fedlocal.flower.server.round_requests.RemoteClients",
    "fedlocal.flower.transport.Machine",
    "fedlocal.methods.packing.Packed",
    "fedlocal.methods.simulation.MethodState",
    "fedlocal.objective.accuracy.AccuracyCounts",
    "fedlocal.objective.gradients.LocalParts",
    "fedlocal.objective.layout.Layout",
    "fedlocal.rounds.attacks.updates.MimicState",
    "fedlocal.rounds.client_table.Block",
    "fedlocal.rounds.evaluations.scoring.ClientScore",
    "fedlocal.rounds.extensions.regions.Traffic",
    "fedlocal.rounds.in_flight.InFlight",
    "fedlocal.rounds.ledger.RegionRecord",
    "fedlocal.rounds.ledger.RoundRecord",
    "fedlocal.rounds.privacy.accounting.PrivacyCost",
    "fedlocal.rounds.privacy.restarts.Restart",
    "fedlocal.rounds.privacy.sites.SiteNoise",
    "fedlocal.rounds.progress.BestRound",
    "fedlocal.rounds.progress.Progress",
    "fedlocal.rounds.run_state.ClientState",
    "fedlocal.rounds.run_state.CompanionState",
    "fedlocal.rounds.run_state.PersonalState",
    "fedlocal.rounds.run_state.RunState",
    "fedlocal.rounds.run_state.ServerState",
    "fedlocal.rounds.run_state.Upload",
    "fedlocal.rounds.server.LateUpdates",
    "fedlocal.rounds.server.ReceivedUpdates",
    "fedlocal.runs.checkpoints.fingerprint.Identity",
    "fedlocal.runs.results.model_privacy.Guarantee",
    "fedlocal.runs.results.predictions_file.Predictions",
    "fedlocal.vectors.lora.Adapter",
)


def select_frozen(tuples, offered_names):
    """Return the entries of a release's tuples that are stored, or offered under some name."""
    classes = [one for one in map(surface.find, offered_names) if isinstance(one, type)]
    frozen = {*STORED, *(f"{one.__module__}.{one.__qualname__}" for one in classes)}

    def is_frozen(name):
        present = find_current_name(name) or name
        return present in frozen or present.startswith(COMPONENT_PACKAGES)

    return {name: fields for name, fields in tuples.items() if is_frozen(name)}
