"""The classes and columns of sites' functions are found and compared."""

import json

import pytest

from fedlocal import accept
from fedlocal.data import on_nodes
from fedlocal.data.tables.machines.agreement import (
    Schema,
    add_schema_to_summary,
    build_data_format_json,
    check_data_formats_match,
    warn_of_data_format_differences,
)
from tests.support.flower.site_files import write_function, write_images
from tests.support.paths import ROOT

AB = "labeled(class_to_idx=dict(a=0, b=1))"
ABC = "labeled((0, 1, 2), class_to_idx=dict(a=0, b=1, c=2))"
BA = "labeled(class_to_idx=dict(a=1, b=0))"
IMPORTS = "from torch.utils.data import ConcatDataset, Subset; from types import SimpleNamespace"


@pytest.fixture
def compare(tmp_path, caplog):
    """Return a function that admits sites with these results, and returns the warnings."""

    def admit(*results, classes=2, **options):
        outlines = {}
        for number, result in enumerate(results):
            own = write_function(tmp_path, f"{IMPORTS}; return {result}")
            data = on_nodes(1, [3], classes, own=own, **options)
            outlines[f"site {number}"] = add_schema_to_summary(
                build_data_format_json(data.preparation), data.schema
            )
            check_data_formats_match(outlines)
        warn_of_data_format_differences(outlines)
        return "\n".join(one for one in caplog.messages if "have no examples" not in one)

    return admit


@pytest.mark.parametrize(
    "swapped",
    [
        BA,
        "labeled(class_to_idx=dict(a=np.int64(1), b=np.int64(0), unknown=-1))",
        "labeled(classes=['B', 'A'])",
        "labeled(classes=np.array(['b', 'a']))",
        f"DataLoader(Subset(ConcatDataset([labeled(), {BA}]), range(12)), 2)",
        f"labeled(), {BA}",
        "type('Own', (Subset,), dict(classes=['b', 'a']))(labeled(), range(4))",
    ],
)
def test_swapped_classes_are_refused(compare, swapped):
    with pytest.raises(
        ValueError, match=r"(?i)class 0 is 'a' in site 0, but 'b' in site 2; labels"
    ):
        compare(AB, "labeled()", swapped)


@pytest.mark.extended
@pytest.mark.parametrize(
    "other",
    [
        "labeled(class_to_idx=dict(c=2, b=1, a=0))",
        "labeled(classes=['a', 'b'])",
        "labeled((0, 2), class_to_idx=dict(a=0, c=2))",
        "labeled((0, 2), classes=['a', 'c'])",
        "labeled(class_to_idx=dict(a=0, x=1, b=1, c=2))",
        "labeled(classes=['b', 'a', 'c'], target_transform=int)",
        "labeled(classes=['d', 'c', 'b', 'a'])",
        "labeled(classes=['b', 'a'] * 4)",
        "labeled(classes=['0', '1', '2'])",
        "labeled(classes=3)",
        f"{ABC}, labeled((2,), class_to_idx=dict(c=2))",
    ],
)
def test_consistent_or_unknown_numbers_are_quiet(compare, other):
    assert compare(other, "labeled()", ABC, classes=3) == ""


@pytest.mark.parametrize(
    ("one", "other"), [("abc", "bc"), ("ab", "ac"), ("012", "12"), ("aAb", "Aab")]
)
def test_a_site_may_not_count_its_classes_by_itself(compare, one, other):
    with pytest.raises(ValueError, match="state them in class_to_idx"):
        compare(*(f"labeled(classes={[*names]})" for names in (one, other)), classes=3)


@pytest.mark.parametrize(("first", "second"), [("ab", "ax"), ("01", "12")])
def test_other_names_of_classes_are_refused_unless_accepted(compare, first, second):
    results = [f"labeled(classes={[*names]})" for names in (first, second)]
    with pytest.raises(ValueError, match=r"in site 0, but '.' in site 1"):
        compare(*results)
    with accept("class_lists"):
        assert "labels are joined by number" in compare(*results)


def test_an_unconfirmed_short_list_gets_a_warning(compare):
    short = "labeled(classes=['a', 'b'])"
    assert compare(short, short, classes=3) == ""
    assert "site 0 numbers only the classes a, b" in compare(short, "labeled()", classes=3)


def test_an_image_folder_that_lacks_a_class_is_refused(compare):
    with pytest.raises(ValueError, match="must include those that this site lacks"):
        compare("labeled(class_to_idx={'0': 0, '2': 1})", "labeled()", classes=3)


@pytest.mark.parametrize(
    ("result", "reason"),
    [
        (f"{AB}, {BA}", "'a' in the train set of dataset load, but 'b' in the test set"),
        (f"ConcatDataset([{AB}, {BA}])", "but 'b' in part 1 of the train set"),
        ("frame('abc'), frame('acb')", "the test set has a, c, b; give both the same order"),
        ("*frame('abc'), *frame('acb')", "the test set has a, c, b; give both the same order"),
        (ABC, "does not number dataset.num_classes=2 classes"),
    ],
)
def test_a_site_checks_its_own_sets(compare, result, reason):
    with pytest.raises(ValueError, match=reason):
        compare(result)


@pytest.mark.parametrize(
    "permuted",
    [
        "frame('CBA')",
        "[*frame('cba')]",
        "labeled(), frame('cba')",
        "SimpleNamespace(x_train=frame('cba')[0], y_train=np.arange(8) % 2, x_test=None,"
        " y_test=None, num_classes=2)",
    ],
)
def test_permuted_columns_are_refused(compare, permuted):
    with pytest.raises(ValueError, match="site 0 and site 2 have the same input columns in diff"):
        compare("frame('abc')", "labeled()", permuted)


@pytest.mark.slow
def test_permuted_hugging_face_columns_are_refused(compare):
    pytest.importorskip("datasets")
    table = "__import__('datasets').Dataset.from_pandas(frame('cba')[0].assign(label=[0, 1] * 4))"
    with pytest.raises(ValueError, match="the same input columns"):
        compare("frame('abc')", table)


def test_permuted_targets_are_refused(compare):
    results = (f"frame('abc')[0], frame({names!r})[0]" for names in ("xyz", "zyx"))
    with pytest.raises(ValueError, match="the same target columns"):
        compare(*results, classes=None, structured=True)


def test_other_columns_are_refused_unless_accepted(compare):
    assert compare("frame('abc')", "frame('ABC')", "frame(range(3))", "labeled()") == ""
    for results, said in (
        (["frame('abc')", "frame('abx')"], "different names for their input columns"),
        (["frame('abc'), frame('abx')"], "has a, b, x; the columns are matched"),
    ):
        with pytest.raises(ValueError, match=said):
            compare(*results)
        with accept("column_names"):
            assert said in compare(*results)


@pytest.mark.parametrize("entry", [[], {}, vars(Schema(classes={"a": []}))])
def test_an_invalid_schema_is_refused(entry):
    with pytest.raises(ValueError, match="no schema of columns and classes"):
        check_data_formats_match({"site": json.dumps({"schema": entry})})


@pytest.mark.slow
def test_the_manual_numbers_a_folder_that_lacks_a_class(tmp_path):
    blocks = (ROOT / "docs/deploy/site-data.md").read_text().split("```")
    source = next(one for one in blocks if "class Scans" in one).partition("\n")[2]
    folder = write_images(tmp_path / "images", ["benign", "normal"], 1)
    (tmp_path / "own.py").write_text(
        f"import torch\nfrom torchvision.datasets import ImageFolder\n{source}\n"
        f"load = lambda: Scans({folder!r}, lambda image: torch.ones(3), allow_empty=True)"
    )
    data = on_nodes(1, [3], 3, own=f"{tmp_path}/own.py:load")
    assert data.y_train.tolist() == [0, 2]
    assert data.schema.classes == {"benign": 0, "malignant": 1, "normal": 2}


@pytest.mark.extended
def test_the_image_folder_of_the_manual_keeps_its_numbers_and_skips_no_folder(tmp_path):
    blocks = (ROOT / "docs/deploy/site-data.md").read_text(encoding="utf-8").split("```")
    (block,) = [one for one in blocks if "def find_classes" in one]
    names = {}
    exec(block.partition("\n")[2], names)
    for name in ("benign", "normal"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "0.png").touch()
    scans = names["Scans"](tmp_path, allow_empty=True)
    assert scans.targets == [0, 2] and len(scans.class_to_idx) == 3
    (tmp_path / "malign").mkdir()
    with pytest.raises(ValueError, match=r"unknown classes.*malign"):
        names["Scans"](tmp_path, allow_empty=True)
