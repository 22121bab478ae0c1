"""`copy_to_device` moves a tree to a GPU in one copy, which the host does not await."""

import pytest
import torch

from fedlocal.vectors.transfers import copy_to_device


def create_tensors():
    numbers = torch.arange(12).view(3, 4)
    dtypes = torch.bool, torch.uint8, torch.bfloat16, torch.float32, torch.float64, torch.int64
    unusual = torch.tensor(2.5), torch.zeros(0, 3), numbers.T, numbers[0].expand(0, 4)
    return *map(numbers.to, dtypes), *unusual, numbers[0].expand(1000, 4)


def test_the_copies_equal_the_tensors(gpu):
    tensors, resident = create_tensors(), torch.ones(2, device="gpu")
    copies, kept = copy_to_device((tensors, resident), resident.device)
    assert kept is resident
    assert copies[-1].stride() == (0, 1)
    for copy, tensor in zip(copies, tensors, strict=True):
        assert copy.device == resident.device
        torch.testing.assert_close(copy.cpu(), tensor, rtol=0, atol=0)


def test_a_tree_takes_one_upload_and_no_synchronization(gpu):
    copy_to_device(create_tensors(), torch.device("gpu"))
    assert gpu.count["uploads"] == 1 and not gpu.places
    assert 0 < gpu.count["uploads bytes"] < create_tensors()[-1].nbytes


def test_tensors_on_the_device_take_no_upload(gpu):
    tree = (torch.ones(2, device="gpu"),)
    assert copy_to_device(tree, torch.device("gpu"))[0] is tree[0]
    assert not gpu.count["uploads"]


@pytest.mark.parametrize(("is_pinned", "non_blocking"), [(True, False), (False, True)])
def test_any_other_copy_is_a_synchronization(gpu, is_pinned, non_blocking):
    torch.empty(3, pin_memory=is_pinned).to("gpu", non_blocking=non_blocking)
    assert (gpu.count["to device"], gpu.count["uploads"]) == (1, 0)
