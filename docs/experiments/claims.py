"""Main claims of the papers, for the table that opens the index."""

from typing import NamedTuple


class Claim(NamedTuple):
    """A claim, which holds if all of its findings do.

    Attributes:
        text: The claim in words.
        experiment: Name of the experiment that tests it.
        findings: Indices of that experiment's findings.
        result: Format of the result; its arguments are the two values of each finding in turn.
    """

    text: str
    experiment: str
    findings: tuple[int, ...]
    result: str


CLAIMS = {
    "Local SGD": (
        Claim("The speedup is linear in K", "linear_speedup", (0, 1),
              "{1}, {0} and {2} steps with 1, 4 and 16 clients"),
        Claim("On IID data, T steps need at most O(T^½) rounds", "rounds_needed", (0,),
              "rough exponent {0} with tuned learning rates"),
        Claim("The same, with a learning rate that falls with T", "rounds_needed", (4,),
              "rough exponent {0}"),
        Claim("Stragglers do not delay the asynchronous form", "async_speedup", (1,),
              "{0} s, against {1} s with waiting"),
    ),
    "VRL-SGD": (
        Claim("It matches synchronous SGD on non-IID data", "vrl_sgd_mnist", (0, 1),
              "loss {0}; synchronous SGD {3}, Local SGD {1}"),
        Claim("The speedup stays linear on non-IID data", "linear_speedup", (4,),
              "{1} steps with one client, {0} with 16"),
        Claim("On non-IID data, it needs O(T^½) rounds, Local SGD O(T^¾)", "rounds_needed", (3, 1),
              "rough exponents {0} and {2} with tuned learning rates"),
        Claim("The same, with a learning rate that falls with T", "rounds_needed", (7, 5),
              "rough exponents {0} and {2}"),
    ),
    "RI-SGD": (
        Claim("Redundancy lowers the residual error", "redundancy", (0,),
              "loss {0}, against {1} without copies"),
        Claim("Redundancy tolerates a failed client", "redundancy", (1, 2),
              "accuracy {3}, against {0} without copies"),
        Claim("It is faster than Local SGD", "redundancy_time", (0, 1),
              "at equal work per step, IID: {0} s against {1} s; non-IID: {2} s against {3} s"),
        Claim("Gradients within a client are more diverse", "redundancy_time", (2, 3),
              "by our measure, IID: {1} against {0}; non-IID: {3} against {2}"),
        Claim("Unequal batches suit unequal machines", "unequal_batches", (0, 1, 2, 3),
              "IID: {0} s against {3} s with small equal batches; non-IID: {4} s against {7} s"),
    ),
    "Double compression": (
        Claim("It saves bytes at equal accuracy", "double_compression", (2, 3, 0, 1),
              "IID: {0} MB against {1} MB; non-IID: {2} MB against {3} MB"),
        Claim("The speedup is linear in K", "compression_speedup", (0, 1, 2, 3),
              "{1}, {0} and {2} rounds with 1, 4 and 16 clients; with momentum {5}, {4} and {6}"),
    ),
    "SQuARM-SGD": (
        Claim("It needs fewer bits than gossip and CHOCO-SGD", "squarm_trigger", (3, 5, 7),
              "{0} bytes against {1} and {3}, both without local steps"),
        Claim("The trigger saves communication", "squarm_trigger", (0, 1, 2),
              "{0} bytes with a threshold of 100 and {2} with 1,000, against {1} without one"),
    ),
    "Cooperative SGD": (
        Claim("Longer periods and sparser graphs raise the loss", "cooperative", (0, 1),
              "ring: {0} with H=1, {1} with H=20; complete graph with H=20: {2}"),
        Claim("Periodic gossip saves time", "periodic_gossip", (0, 1),
              "IID: {0} s against {1} s; non-IID: {2} s against {3} s"),
        Claim("EASGD is best at alpha = 2 / (K + 2)", "easgd_limit", (0, 1, 2),
              "loss {0}; {3} at 0.9 / K, {5} at the stability limit"),
        Claim("Overlap halves the time of EASGD", "easgd_overlap", (1,),
              "{0} s against {1} s, if an exchange takes as long as a step"),
    ),
    "AdaComm": (
        Claim("A shrinking period follows the best constant period", "adacomm", (2, 3, 4),
              "at most {0} times its loss from H=10, {4} times from H=50"),
    ),
    "Overlap-Local-SGD": (
        Claim("Overlap saves time to a target", "overlap", (1,),
              "{0} s against {1} s, untuned and without anchor momentum"),
    ),
    "Trade-offs at scale": (
        Claim("Local steps cost accuracy with many clients", "tradeoffs_at_scale", (4,),
              "{0} with H=16, {1} with H=1"),
        Claim("Slow momentum raises the accuracy", "tradeoffs_momentum", (6, 7, 4, 5),
              "H=16, client momentum kept: {1} against {0}; reset: {3} against {2}"),
    ),
}  # fmt: skip
