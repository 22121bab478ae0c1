"""The source of the components in docs/reference/examples.md."""

import re

from tests.support.paths import ROOT

DOCS = ROOT / "docs"
BLOCK = re.compile(r"```(?:python|yaml)\n(.*?)```", re.DOTALL)
EXAMPLES = BLOCK.findall((DOCS / "reference/examples.md").read_text())
LEARNING, COMPANION, LOSS = (
    block for name in ("HighestLoss", "Nearby", "steady") for block in EXAMPLES if name in block
)
