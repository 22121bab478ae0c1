"""Stop a run for a site's lasting fault, which would otherwise count as a dropout."""

from collections import Counter
from collections.abc import Collection, Mapping

from flwr.app import RecordDict

from fedlocal.flower.refusals import (
    CANNOT_READ,
    REQUEST_FAILED,
    RUN_MISMATCH,
    decode_refusal,
    read_refusal_cause,
)
from fedlocal.flower.server.excluded_nodes import ExcludedNode
from fedlocal.flower.transport import NodesMissing
from fedlocal.utils.text import escape_control_characters

# An error other than a data fault counts as lasting after this many consecutive rounds.
MAX_FAILED_ROUNDS = 3


class SiteFaultPolicy:
    """Decides whether a connected site that keeps failing stops the run or counts as a dropout.

    Its methods identify sites by name, and raise NodesMissing to stop the run.

    Attributes:
        are_tolerated: True if the run continues despite faults while enough other sites answer.
        needs_all_sites: True if the run cannot do without any site, so that error messages do not
            suggest `runtime.min_nodes`.
    """

    def __init__(self) -> None:
        self.are_tolerated = True
        self.needs_all_sites = False
        self._last_refusals = dict[str, RecordDict]()
        self._failed_rounds = Counter[str]()
        # The refusals that have kept sites out of the current exchange.
        self._handshakes = dict[str, RecordDict]()

    def check_data(self, refusals: Mapping[str, RecordDict], spare: int = 0) -> None:
        """Raise NodesMissing if more sites cannot read their data than the run can do without.

        Args:
            refusals: The replies that report a data fault, by site name.
            spare: Number of sites that the run can do without, if it tolerates faults.
        """
        if len(refusals) > (spare if self.are_tolerated else 0):
            raise self._build_error(_read_refusal_reasons(refusals), "cannot read its data")

    def check_objections(self, left_out: Mapping[str, ExcludedNode]) -> None:
        """Raise NodesMissing if an excluded site needs repair and faults are not tolerated.

        The handshake refusals are stored for `count_round`.
        """
        self._handshakes = {name: one.refusal for name, one in left_out.items() if one.refusal}
        reasons = {name: one.objection.reason for name, one in left_out.items() if one.needs_repair}
        if reasons and not self.are_tolerated:
            raise self._build_error(reasons, "cannot take part")

    def count_round(self, answered: Collection[str], refusals: Mapping[str, RecordDict]) -> None:
        """Count a site's consecutive failed rounds of real arrivals; raise NodesMissing at a limit.

        One error reply counts once, however many rounds pass until the site's next handshake ends.

        Args:
            answered: Names of the sites that gave a usable reply.
            refusals: The sites' refusals, by name.
        """
        for name in answered:
            del self._failed_rounds[name]
        for name, refusal in {**refusals, **self._handshakes}.items():
            if self._last_refusals.get(name) is refusal:
                continue
            self._last_refusals[name] = refusal
            has_failed = name not in answered and read_refusal_cause(refusal) in (
                REQUEST_FAILED,
                RUN_MISMATCH,
            )
            if has_failed and not self.are_tolerated:
                self._failed_rounds[name] += 1
                if self._failed_rounds[name] >= MAX_FAILED_ROUNDS:
                    problem = f"has failed in {MAX_FAILED_ROUNDS} consecutive rounds"
                    raise self._build_error(_read_refusal_reasons({name: refusal}), problem)

    def _build_error(self, reasons: Mapping[str, str], problem: str) -> NodesMissing:
        """Return the error that stops the run, with the common problem and each site's reason."""
        listed = ". ".join(f"site {name} {problem}: {reasons[name]}" for name in sorted(reasons))
        remedy = "repair the site and repeat the command to resume"
        if not self.needs_all_sites:
            remedy += ", or see runtime.min_nodes in docs/deploy/deployment.md"
        return NodesMissing(f"{escape_control_characters(listed)}. The run stops; {remedy}")


def _read_refusal_reasons(refusals: Mapping[str, RecordDict]) -> dict[str, str]:
    """Return the reason from each error reply with which a site refused a request, by site name."""
    return {
        name: refused[1].removeprefix(CANNOT_READ)
        for name, content in refusals.items()
        if (refused := decode_refusal(content))
    }
