"""Files that are packed otherwise than by gzip are named as such."""

import bz2
import lzma

import pytest

from fedlocal.data import csv, libsvm, text, text_csv
from fedlocal.data.loaders.nodes.local_files import read_local_dataset
from fedlocal.data.loaders.text.vocabulary import read_word_vectors


@pytest.mark.parametrize(
    "read", [csv, libsvm, text, text_csv, read_word_vectors, read_local_dataset]
)
@pytest.mark.parametrize(("packer", "program"), [(bz2, "bunzip2"), (lzma, "unxz")])
def test_the_line_names_the_program_that_unpacks(tmp_path, read, packer, program):
    path = tmp_path / "data"
    path.write_bytes(packer.compress(b"1 1:2\n"))
    with pytest.raises(
        ValueError, match=f"is compressed, but not with gzip; unpack it: {program} "
    ):
        read(path)
