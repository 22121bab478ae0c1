"""A run compares its sites and its test set, at its start and when a site joins or returns."""

import json

import pytest

from fedlocal.flower.protocol.transport import NodesMissing
from tests.support.flower.site_examples import frame
from tests.support.flower.site_files import write_function, write_images

pytestmark = pytest.mark.extended

AB = "labeled(classes=['a', 'b'])"
BA = "labeled(class_to_idx=dict(a=1, b=0))"
SWAP = "class 0 is 'a' in site north, but 'b' in site west"
IMAGES = "Rows([(torch.rand(3, 4, 4), k % 2) for k in range(8)])"


def give(lab, *results, shape="dataset.input_shape=[3]"):
    for name, result in zip(lab.names, results, strict=True):
        data = write_function(lab.home / name, f"return {result}")
        lab.configs[name] |= {"data": data, "columns": ""}
    lab.data = f"dataset=on_nodes K={len(results)} dataset.num_classes=2 {shape}"


def remove_schemas(lab):
    """Leave the outlines that version 0.7 stored."""
    file = lab.folder / "sites.json"
    stored = json.loads(file.read_text())
    for site in stored["sites"]:
        outline = json.loads(site["outline"])
        del outline["schema"]
        site["outline"] = json.dumps(outline)
    file.write_text(json.dumps(stored))


@pytest.mark.parametrize(
    "strategy", [pytest.param("fedavg", marks=pytest.mark.slow), "fedlocal.Method"]
)
def test_a_swap_is_refused_until_the_remedy_is_followed(lab, strategy):
    give(lab, AB, AB, BA)
    with pytest.raises(NodesMissing, match=f"{SWAP}; .* let each site's function") as error:
        lab.run(f"rounds=1 strategy={strategy}")
    assert "classes.txt" not in str(error.value) and lab.rounds_done() == 0
    give(lab, AB, AB, "labeled((1,), class_to_idx=dict(b=1))")
    lab.run(f"rounds=1 strategy={strategy}")
    assert lab.answered() == [3]


def test_column_names_are_compared_with_the_test_table_but_not_sent(lab):
    give(lab, *["frame(['Jane', 'b', 'c'])"] * 3)
    x, y = frame(["b", "c", "Jane"])
    x.assign(label=y).to_csv(lab.home / "north/test.csv", index=False)
    with pytest.raises(NodesMissing, match="the server and site north have the same input columns"):
        lab.run(f"dataset.test={lab.home}/north/test.csv")
    assert not any("Jane" in str(one.content) for one in lab.messages)


def test_the_servers_folder_is_compared(lab):
    give(lab, *[IMAGES] * 3, shape="dataset.size=4")
    lab.configs["west"]["data"] = write_images(lab.home / "west/images")
    (lab.home / "west/images/classes.txt").write_text("b\na\n")
    test = write_images(lab.home / "server/test")
    with pytest.raises(NodesMissing, match="'a' in the server, but 'b' in site west"):
        lab.run(f"rounds=1 dataset.test={test}")
    (lab.home / "server/test/classes.txt").write_text("b\na\n")
    lab.run(f"rounds=1 dataset.test={test}")
    stored = (lab.folder / "warnings.json").read_text()
    assert "images of the server, site west with" in stored
    assert "not the inputs of site north, site south;" in stored


@pytest.mark.parametrize(
    ("late", "message"),
    [(BA, SWAP), ("labeled(classes=['a', 'x'])", "but 'x' in site west")],
)
def test_a_late_site_is_compared(lab, caplog, late, message):
    give(lab, AB, AB, late)
    lab.down = {"west"}
    lab.events[1] = lab.down.clear
    lab.run("rounds=2 runtime.min_nodes=2")
    assert message in caplog.text and lab.answered() == [2, 2]


@pytest.mark.slow
def test_a_returning_site_is_compared_with_its_earlier_data(lab):
    give(lab, "labeled()", "labeled()", "frame('abc')")
    lab.run("rounds=1 checkpoint.keep=true runtime.min_nodes=3")
    give(lab, "labeled()", "labeled()", "frame('cba')")
    (lab.folder / "summary.json").unlink()
    with pytest.raises(NodesMissing, match="site west before and site west have the same input"):
        lab.run("rounds=2 checkpoint.keep=true runtime.min_nodes=3")


def test_a_run_without_stored_schemas_resumes_only_if_its_sites_agree(lab):
    lab.use_only("north", "west")
    settings = "strategy=vrl_sgd checkpoint.keep=true"
    give(lab, AB, AB)
    lab.run(f"rounds=1 {settings}")
    remove_schemas(lab)
    lab.run(f"rounds=2 {settings}")
    assert lab.rounds_done() == 2
    remove_schemas(lab)
    give(lab, AB, BA)
    with pytest.raises(NodesMissing, match=SWAP):
        lab.run(f"rounds=3 {settings}")


def test_a_refused_resume_does_not_store_the_schema_of_the_first_site(lab):
    give(lab, AB, AB, "labeled()")
    lab.run("rounds=1")
    remove_schemas(lab)
    give(lab, BA, AB, "labeled()")
    (lab.folder / "summary.json").unlink()
    with pytest.raises(NodesMissing, match="class"):
        lab.run("rounds=2")
    give(lab, AB, AB, "labeled()")
    lab.run("rounds=2")
    assert lab.answered() == [3, 3]


def test_the_majority_decides_although_its_outlines_differ(lab):
    give(lab, BA, AB, "labeled((1,), class_to_idx=dict(b=1))")
    lab.run("rounds=1 runtime.min_nodes=1")
    assert [site["rounds"] for site in lab.summary()["sites"]] == [0, 1, 1]
