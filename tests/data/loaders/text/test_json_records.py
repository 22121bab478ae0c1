"""JSON Lines and other structured files as the text of a language model."""

import gzip
import json
from pathlib import Path

import pytest

from fedlocal.data import text, tokens

TEXTS = ['Grüße, "Welt"\nzwei', "drei"]
LINES = "".join(json.dumps({"id": n, "text": one}) + "\n" for n, one in enumerate(TEXTS))


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def trained_on(name, content, tokenizer="bytes", **options):
    encoded = content.encode()
    Path(name).write_bytes(gzip.compress(encoded) if name.endswith(".gz") else encoded)
    data = tokens(name, 1, test_fraction=0, tokenizer=tokenizer, **options)
    found = [*data.x_train.flatten().tolist(), int(data.y_train[-1])]
    alphabet = data.vocabulary.characters
    return "".join(alphabet[token] for token in found) if alphabet else bytes(found).decode()


@pytest.mark.parametrize("tokenizer", ["bytes", "characters"])
@pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.gz", "a.json"])
def test_the_texts_are_trained_on(name, tokenizer, caplog):
    assert trained_on(name, LINES, tokenizer) == "\n\n".join(TEXTS)
    assert caplog.messages == [
        f"{name}: reading the key text of 2 JSON records; keys that are not read: id"
    ]


def test_records_without_a_text_are_counted(caplog):
    array = '[{"body": "ab"}, {"body": null}, {"body": "c\\ud83d"}]'
    assert trained_on("a.json", array) == "ab\n\nc?"
    assert "records without this text are left out: 1" in caplog.text


@pytest.mark.parametrize(
    ("name", "content", "said"),
    [
        ("a.txt", LINES, "a.txt is JSON but is read as plain text"),
        ("a.jsonl", '{"prompt": "a", "answer": "b"}', "dataset=instructions reads chats"),
        ("a.csv", "id,text\n1,ab\n", "a.csv is a table"),
    ],
)
def test_other_structured_files_are_read_with_a_warning(name, content, said, caplog):
    assert trained_on(name, content) == content
    assert said in caplog.text


def test_prose_with_braces_gets_no_warning(caplog):
    assert trained_on("a.txt", '{ he said "no": twice }') and not caplog.text


def test_each_json_lines_file_of_a_folder_is_a_client(caplog):
    for name in ("north.jsonl", "south.jsonl"):
        Path(name).write_text(LINES)
    assert tokens(".", 1).client_names == ["north.jsonl", "south.jsonl"]
    Path("west.txt").write_text("running text " * 3)
    tokens(".", 1)
    assert "not used: north.jsonl, south.jsonl" in caplog.text


def test_the_character_dataset_warns_of_json(caplog):
    Path("a.jsonl").write_text(LINES * 3)
    text("a.jsonl", 4, speakers=False)
    assert "a.jsonl is JSON but is read as plain text" in caplog.text


def test_a_damaged_record_is_refused():
    with pytest.raises(ValueError, match=r"a\.jsonl, line 3: .* not valid JSON"):
        trained_on("a.jsonl", LINES + '{"text": "cut')
