"""Aggregation rules under Byzantine attacks."""

from experiment import Experiment, Finding


def _select_rule(
    mixing: str, attack: str, partition: str = "label_blocks", before: str = "[]"
) -> dict[str, str]:
    """Return the settings of a rule; the mean is none."""
    return {
        "partition": partition,
        "attack": attack,
        "mixing": mixing,
        "mixing.before": before,
    }


EXPERIMENTS = {
    "byzantine": Experiment(
        x="local_steps",
        y="test_accuracy",
        metrics=("test_accuracy",),
        findings=(
            Finding(
                "On IID data without an attack, the accuracy of the median is within 3 % of the"
                " accuracy of the mean.",
                "test_accuracy",
                _select_rule("none", "none", "iid"),
                _select_rule("median", "none", "iid"),
                1.03,
            ),
            Finding(
                "On IID data under the `gaussian` attack, the median is more accurate than the"
                " mean.",
                "test_accuracy",
                _select_rule("none", "gaussian", "iid"),
                _select_rule("median", "gaussian", "iid"),
            ),
            Finding(
                "On non-IID data without an attack, the median loses more than a tenth of the"
                " mean's accuracy.",
                "test_accuracy",
                _select_rule("median", "none"),
                _select_rule("none", "none"),
                0.9,
            ),
            Finding(
                "On non-IID data without an attack, Krum loses more than half of the mean's"
                " accuracy.",
                "test_accuracy",
                _select_rule("krum", "none"),
                _select_rule("none", "none"),
                0.5,
            ),
            Finding(
                "On non-IID data, the accuracy of the mean under the `mimic` attack is within 3"
                " % of its accuracy without an attack.",
                "test_accuracy",
                _select_rule("none", "none"),
                _select_rule("none", "mimic"),
                1.03,
            ),
            Finding(
                "On non-IID data, the median is less accurate under the `mimic` attack than"
                " without an attack.",
                "test_accuracy",
                _select_rule("median", "mimic"),
                _select_rule("median", "none"),
            ),
            Finding(
                "On non-IID data under the `mimic` attack, bucketing makes the median more than"
                " 1.2 times as accurate.",
                "test_accuracy",
                _select_rule("median", "mimic"),
                _select_rule("median", "mimic", before="[bucketing]"),
                1 / 1.2,
            ),
            Finding(
                "On non-IID data under the `sign_flip` attack, the geometric median is more"
                " accurate than the mean.",
                "test_accuracy",
                _select_rule("none", "sign_flip"),
                _select_rule("geometric_median", "sign_flip"),
            ),
        ),
        across=("partition", "attack"),
    ),
}
