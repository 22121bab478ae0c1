"""Store one round of runs whose scores 0.7 got right or wrong.

python -m tests.released.stored_scorings f736fdd TREE

The command replaces `scorings/` in that release's archive.
"""

import sys

from tests.support.released import replace_stored

# Whether the scores of 0.7 were wrong, by the pair and the kind of method.
IS_WRONG = {
    ("binary weighted logit column", "built_in"): True,
    ("binary dice sigmoid labels", "method"): True,
    ("multiclass focal softmax integers", "built_in"): True,
    ("void pixels", "method"): True,
    ("binary plain sigmoid column", "built_in"): False,
    ("multiclass focal logits integers", "method"): False,
}


def resume(name, kind, folder, rounds):
    from tests.support.scoring.runs import train
    from tests.support.scoring.usual_pairs import PAIRS

    return train(PAIRS[name], kind, rounds=rounds, resume=folder / name.replace(" ", "_"))


if __name__ == "__main__":
    sys.path.insert(0, sys.argv[2])
    with replace_stored(f"{sys.argv[1]}/scorings") as target:
        for case in IS_WRONG:
            resume(*case, target, 1)
