"""The verdicts on the papers' claims, for the index."""

from collections.abc import Iterable, Sequence
from math import isnan

from experiment import Claim, Finding
from papers import PAIRED_EXPERIMENTS, PAPERS
from result_table import has_results, judge_findings, read
from verdicts import UNDECIDED, Outcome, combine_verdicts

CLAIMS = [claim for paper in PAPERS.values() for claim in paper.CLAIMS]


def tabulate_index() -> str:
    """Return a heading and a table for each paper that has claims."""
    lines = []
    for title, paper in PAPERS.items():
        rows = [(link_claim(claim), *judge_claim(claim), claim.caveat) for claim in paper.CLAIMS]
        if rows:
            table = format_table(("claim", "holds here", "comparison", "main caveat"), rows)
            lines += [f"## {title}", "", *table, ""]
    return "\n".join(lines)


def link_claim(claim: Claim) -> str:
    """Return the text of a claim as a link to its page."""
    return f"[{claim.text}]({PAIRED_EXPERIMENTS[claim.experiment].page or claim.experiment}.md)"


def judge_claim(claim: Claim) -> tuple[str, str]:
    """Return the verdict on a claim, and the comparison that decides it."""
    if not has_results(claim.experiment):
        return "not run", "none"
    outcomes = judge_findings(claim.findings, claim.experiment, read(claim.experiment))
    verdict = combine_verdicts(outcomes)
    for finding, outcome in zip(claim.findings, outcomes, strict=True):
        if outcome.verdict == verdict:
            return verdict, summarize_outcome(finding, outcome)
    return verdict, "none"


def summarize_outcome(finding: Finding, outcome: Outcome) -> str:
    """Return the comparison of a finding as a phrase without an interval."""
    if isnan(outcome.estimate):
        return "a run diverged or missed its target"
    phrase = finding.summary.format(**outcome._asdict())
    return f"{phrase}; too uncertain to decide" if outcome.verdict == UNDECIDED else phrase


def format_table(header: Sequence[str], rows: Iterable[Iterable[str]]) -> list[str]:
    """Return the lines of a table in Markdown."""
    first, *rest = (f"| {' | '.join(cells)} |" for cells in (header, *rows))
    return [first, "|---" * len(header) + "|", *rest]
