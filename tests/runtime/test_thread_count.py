"""Small perceptrons run on one thread; what is large keeps the threads of the process."""

import pytest
import torch

from fedlocal.runtime import thread_count
from strategies import local_sgd
from tests.support.problems.pictures import simulation as of_pictures
from tests.support.problems.ragged import simulation

pytestmark = pytest.mark.extended


@pytest.fixture
def two_threads():
    before = torch.get_num_threads()
    thread_count._get_default_thread_count.cache_clear()
    torch.set_num_threads(2)
    yield
    torch.set_num_threads(before)
    thread_count._get_default_thread_count.cache_clear()


def test_the_number_follows_from_the_run(two_threads, monkeypatch):
    small, pictures = simulation(local_sgd(0.1, 1)), of_pictures(local_sgd(0.1, 1))
    found = []
    for sim in (small, pictures, small):
        thread_count.auto_set_thread_count(sim)
        found.append(torch.get_num_threads())
    monkeypatch.setattr(thread_count, "SMALL_STEP_MULTIPLICATIONS", 1)
    thread_count.auto_set_thread_count(small)
    assert [*found, torch.get_num_threads()] == [1, 2, 1, 2]
