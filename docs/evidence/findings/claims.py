"""The table of the papers' claims, which opens the index."""

from experiment import Claim
from papers import PAIRED_EXPERIMENTS, PAPERS
from result_table import has_results, judge_findings, read
from verdicts import combine_verdicts


def tabulate_claims() -> str:
    """Return the table in Markdown."""
    lines = ["| paper | claim | holds here | our result | main caveat |", "|---|---|---|---|---|"]
    for title, paper in PAPERS.items():
        for claim in paper.CLAIMS:
            page = PAIRED_EXPERIMENTS[claim.experiment].page or claim.experiment
            cells = [title, f"[{claim.text}]({page}.md)", *judge_claim(claim), claim.caveat]
            lines.append(f"| {' | '.join(cells)} |")
    return "\n".join([*lines, ""])


def judge_claim(claim: Claim) -> tuple[str, str]:
    """Return the verdict on a claim, and the result behind it."""
    if not has_results(claim.experiment):
        return "not run", ""
    outcomes = judge_findings(claim.findings, claim.experiment, read(claim.experiment))
    verdict = combine_verdicts(outcomes) if claim.is_testable else "not testable here"
    return verdict, claim.result.format(*outcomes)
