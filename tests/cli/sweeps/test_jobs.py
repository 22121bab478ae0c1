"""The work before the first job of a sweep does not grow faster than its list of jobs."""

from itertools import product

from omegaconf import OmegaConf

from fedlocal.cli.sweeps.keys import drop_target_from_builtin_jobs, find_duplicate_jobs


def test_jobs_that_differ_in_numbers_are_composed_once_to_find_copies():
    composed = []

    def compose(job):
        composed.append(job)
        period = "${H}" if "strategy=reads" in job else 1
        return OmegaConf.create({"H": 1, "strategy": {"period": period}})

    seeds = [f"seed={seed}" for seed in range(100)]
    jobs = [*product(["strategy=reads", "strategy=ignores"], ["H=1", "H=2"], seeds)]
    assert find_duplicate_jobs(jobs, set(), compose)[0].keys() == {*range(300, 400)}
    assert len(composed) == 2


def test_own_targets_are_assigned_without_comparing_all_pairs_of_jobs():
    class Counted(str):
        comparisons = 0
        __hash__ = str.__hash__

        def __eq__(self, other):
            Counted.comparisons += 1
            return str.__eq__(self, other)

    seeds = [Counted(f"seed={seed}") for seed in range(300)]
    each = product(seeds, ["loss=mse", "loss=own"], ["loss._target_=a.f", "loss._target_=a.g"])
    jobs = [[*job] for job in each]
    assert len(drop_target_from_builtin_jobs(jobs)) == 900 and Counted.comparisons < 5 * len(jobs)
