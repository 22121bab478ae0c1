"""Conversations as rows of tokens whose targets are the answers."""

import json
import logging
import re
import sys

import pandas as pd
import pytest
import torch

from fedlocal.data import instructions
from tests.support.data.chats import TURNS, chat, save_tokenizer, write

pytest.importorskip("transformers")

SAID = "{% for m in messages %}BODY{% endfor %}"
ONE = json.dumps({"instruction": "Größe?", "output": "groß"}, ensure_ascii=False)


@pytest.fixture(autouse=True)
def tokenizer(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_tokenizer("plain", None)
    return save_tokenizer("chat", TURNS)


def read(*records, tokenizer="chat", context=80, test_fraction=0.0, **settings):
    path = write("a.jsonl", records)
    return instructions(path, tokenizer, context, test_fraction=test_fraction, **settings)


def answers(tokenizer, y):
    return [tokenizer.decode(row[row != -100]) for row in y]


def test_targets_are_the_next_tokens_of_all_answers_and_their_ends(tokenizer):
    # The answers also stand in the questions and in the names of the roles.
    data = read(chat("say a", "a", "user", "user", "unanswered"), context=40)
    text = "<s>user\nsay a<end>\n<s>assistant\na<end>\n<s>user\nuser<end>\n<s>assistant\nuser<end>"
    ids = tokenizer(text).input_ids
    assert data.x_train[0].tolist() == ids[:40] and len(ids) > 41
    data = read(chat("say a", "a", "user", "user", "unanswered"))
    padding = 81 - len(ids)
    assert data.x_train[0].tolist() == ids[:-1] + [tokenizer.eos_token_id] * padding
    wanted = [one if at in (24, 25) or at >= len(ids) - 5 else -100 for at, one in enumerate(ids)]
    assert data.y_train[0].tolist() == wanted[1:] + [-100] * padding
    assert data.num_tokens == data.num_classes == len(tokenizer)


def test_an_instruction_is_a_conversation_and_the_plain_template_is_stated(tokenizer, caplog):
    record = {"system": "S", "instruction": "Add", "input": "1 1", "output": 2.5, "id": 1}
    data = read(record, tokenizer="plain")
    text = "### System:\nS\n\n### User:\nAdd\n\n1 1\n\n### Assistant:\n2.5</s>"
    assert tokenizer.decode(data.x_train[0]).startswith(text)
    assert answers(tokenizer, data.y_train) == ["2.5</s>"]
    assert "plain has no chat template; the plain one is '### User:" in caplog.text
    assert "keys that are not read: id" in caplog.text
    assert torch.equal(read(record, template="plain").x_train, data.x_train)


def test_a_template_may_trim_answers_and_end_them_after_a_space(tokenizer, tmp_path):
    (tmp_path / "t").write_text(SAID.replace("BODY", "{{ m.role }}:{{ m.content | trim }} </s>"))
    data = read(chat("q", " ä \n", "r", "b"), template="t")
    assert answers(tokenizer, data.y_train) == ["ä </s>b </s>"]


def test_answers_of_weight_zero_are_no_targets(tokenizer):
    record = chat("q", "bad", "r", "good")
    record["messages"][1]["weight"] = 0
    assert answers(tokenizer, read(record).y_train) == ["good<end>"]


@pytest.mark.extended
def test_one_line_counts_what_the_context_cuts(tokenizer, caplog):
    records = (
        chat("q", "abc"),
        chat("q", "abcd"),
        chat("qqqq", "a"),
        chat("qqq", "a"),
        chat("q", ""),
    )
    assert answers(tokenizer, read(*records, context=23).y_train) == [
        *("abc<end>", "abcd", "a", "a<end>")
    ]
    assert answers(tokenizer, read(*records, context=22).y_train) == ["abc", "abc", "a"]
    assert caplog.messages[-1] == (
        "a.jsonl: of 5 examples dataset.context=22 truncates 3, and leaves out 1 that lose their"
        " answer; the longest needs 24; 1 with only empty or masked answers are left out"
    )


def test_clients_and_their_test_examples(tokenizer):
    records = [chat(f"q{i}", site, site=site) for i in range(10) for site in (10, 9)]
    data = read(*records, client="site", test_fraction=0.2)
    assert data.client_names == ["9", "10"] and data.test_client_ids.tolist().count(0) == 2
    for y, ids in ((data.y_train, data.client_ids), (data.y_test, data.test_client_ids)):
        assert answers(tokenizer, y) == [f"{9 + one}<end>" for one in ids]
    assert len(torch.cat([data.x_train, data.x_test]).unique(dim=0)) == 20
    test = write("b.jsonl", [chat("q", letter) for letter in "abcd"])
    data = read(*records, client="site", test=test, test_windows=2)
    assert answers(tokenizer, data.y_test) == ["a<end>", "c<end>"]
    assert len(data.x_train) == 20 and data.test_client_ids is None and not data.set_aside


@pytest.mark.parametrize(
    "content",
    [
        f"\ufeff{ONE}\r\n\r\n \r\n\ufeff{ONE}".encode(),
        f"{ONE}\r\n{ONE}\r\n".encode("utf-16"),
        json.dumps([json.loads(ONE)] * 2, indent=2).encode(),
        pd.DataFrame([json.loads(ONE) | {"input": None}] * 2).to_json(orient="records").encode(),
    ],
)
def test_files_as_people_save_them(tmp_path, content):
    (tmp_path / "b.json").write_bytes(content)
    found = instructions("b.json", "chat", 80, test_fraction=0)
    assert torch.equal(found.x_train, read(json.loads(ONE), json.loads(ONE)).x_train)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (ONE[:-1], "the example that begins here is not valid JSON"),
        ('{"query": "a"}', "this one has the keys 'query'; dataset.fields maps other names"),
        ('{"instruction": "a", "reply": "b"}', "no answer under the key output"),
        ('{"instruction": "a", "output": ["b"]}', "output must be a text"),
        (json.dumps(chat("q")), "no answer; one message needs the role assistant"),
        (json.dumps(chat("q", "a")).replace("user", "critic"), "unknown role 'critic'"),
        ('{"messages": [{"from": "gpt"}]}', "a message needs the keys role and content"),
        (json.dumps(chat("q", "\ud83d")), "surrogates not allowed"),
    ],
)
def test_a_bad_example_is_named_by_its_line(tmp_path, line, message):
    (tmp_path / "b.jsonl").write_text(f"{ONE}\n\n{line}\n{ONE}\n", encoding="utf-8")
    with pytest.raises(ValueError, match=rf"b\.jsonl, line 3\b.*{re.escape(message)}"):
        instructions("b.jsonl", "chat")


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (
            "{{ m.content }}</s>",
            "has no roles: it renders user and assistant messages in the same way",
        ),
        ("{{ m.role }}: {{ m.content }}.", "has no special token after an answer"),
        (
            "{{ m.role }}: {{ m.content * 2 }}</s>",
            "does not write the answer as one contiguous text",
        ),
        ("{{ m.content if m.role != 'user' }}</s>", "leaves out the message of the user"),
        ("{{ raise_exception('no') }}", r"as a template \(no\)"),
    ],
)
def test_templates_that_tell_no_answer_are_refused(body, message):
    save_tokenizer("odd", SAID.replace("BODY", body))
    with pytest.raises(ValueError, match=f"{message}.*dataset.template=plain"):
        read(chat("q", "a"), tokenizer="odd")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"context": 5}, "no answer is left within dataset.context=5"),
        ({"context": 25, "client": "site"}, "no answer of client b is left"),
        ({"context": 10**12}, "give a smaller context"),
        ({"client": "town"}, "line 1: dataset.client=town has no value here"),
        ({"test": "a.jsonl"}, "is both the test file and the training file"),
        ({"tokenizer": None}, "give dataset.tokenizer=NAME"),
        ({"tokenizer": "."}, "as a tokenizer"),
    ],
)
def test_settings_that_do_not_fit_are_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        read(chat("q", "a", site="a"), chat("q" * 20, "a", site="b"), **settings)


@pytest.mark.extended
def test_a_hub_out_of_reach_is_one_line(monkeypatch, caplog):
    def load(*_, **__):
        logging.getLogger("huggingface_hub.utils").warning("Retrying")
        raise OSError("We couldn't connect.\nCheck your connection")

    monkeypatch.setattr("transformers.AutoTokenizer.from_pretrained", load)
    with pytest.raises(ValueError, match=r"couldn't connect. Check.*if the Hub is reachable"):
        read(chat("q", "a"), tokenizer="some/name")
    assert not caplog.messages


@pytest.mark.extended
def test_the_extra_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "transformers", None)
    with pytest.raises(ImportError, match=r"fedlocal\[language\]"):
        read(chat("q", "a"))
