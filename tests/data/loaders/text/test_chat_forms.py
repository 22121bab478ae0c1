"""The usual forms of instruction files, marks and reasoning in messages, and long chats."""

from pathlib import Path

import pytest
import torch

from fedlocal.data import instructions
from fedlocal.data.loaders.text.chat_template import ChatTokenizer
from tests.support.data.chats import TURNS, chat, save_tokenizer, write

pytest.importorskip("transformers")

# Behaves as Qwen3's template: only the last answer has reasoning, and always a block for it.
THINKING = (
    "{% for m in messages %}{{ '<s>' + m.role + '\n' }}"
    "{% set parts = m.content.split('</think>') %}"
    "{% if m.role == 'assistant' and loop.last %}"
    "{% set inner = parts[0].replace('<think>', '') if parts[1:] else '' %}"
    "{{ '<think>\n' + (m.reasoning_content or inner).strip('\n') + '\n</think>\n\n' }}"
    "{% endif %}{{ parts[-1].lstrip('\n') + '<end>\n' }}{% endfor %}"
)
TRIMMING = TURNS.replace("m.content", "(m.content | trim)")
THOUGHT = "<think>\nThree pairs.\n</think>\n\nSix."
ASKED, ANSWERED = chat("Bees.\n\nLegs?", "Six.")["messages"]


@pytest.fixture(autouse=True)
def tokenizer(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return save_tokenizer("chat", TURNS)


def read(*records, template=TURNS, **settings):
    Path("template").write_text(template)
    path = write("train.jsonl", records)
    return instructions(path, "chat", 160, test_fraction=0, template="template", **settings)


@pytest.fixture
def targets(tokenizer):
    def of(record, **settings):
        y = read(record, **settings).y_train[0]
        return tokenizer.decode(y[y != -100])

    return of


def marked(at, **keys):
    record = chat("q", "Nine.", "r", "Six.")
    record["messages"][at] |= keys
    return record


@pytest.mark.parametrize(
    ("record", "fields"),
    [
        ({"instruction": "Bees.", "context": "Legs?", "response": "Six."}, None),
        ({"prompt": "Bees.\n\nLegs?", "completion": "Six."}, None),
        ({"prompt": [ASKED], "completion": [ANSWERED]}, None),
        (
            {
                "conversations": [
                    {"from": "human", "value": "Bees.\n\nLegs?"},
                    {"from": "gpt", "value": "Six."},
                ]
            },
            None,
        ),
        (
            {
                "messages": [
                    ASKED,
                    {
                        "role": "assistant",
                        "content": [{"type": "text", "text": part} for part in ("Si", "x.")],
                    },
                ]
            },
            None,
        ),
        ({"input": "Bees.\n\nLegs?", "a": "Six."}, {"instruction": "input", "output": "a"}),
        (
            {"turns": [{"who": one["role"], "text": one["content"]} for one in (ASKED, ANSWERED)]},
            {"messages": "turns", "role": "who", "content": "text", "output": None},
        ),
    ],
)
def test_usual_forms_give_the_same_tokens(record, fields, caplog):
    found, wanted = read(record, fields=fields), read({"messages": [ASKED, ANSWERED]})
    assert torch.equal(found.x_train, wanted.x_train) and torch.equal(found.y_train, wanted.y_train)
    assert "not read" not in caplog.text


def test_answers_inside_a_prompt_are_no_targets(targets):
    *prompt, last = marked(0)["messages"]
    assert targets({"prompt": prompt, "completion": [last]}) == "Six.<end>"


def test_a_system_prompt_next_to_the_messages_comes_first(tokenizer):
    x = read(chat("q", "a", system="Be brief.")).x_train[0]
    assert tokenizer.decode(x).startswith("<s>system\nBe brief.<end>\n<s>user\nq")


@pytest.mark.parametrize(
    ("key", "no", "yes"),
    [
        ("loss_mask", 0, 1),
        ("train", False, True),
        ("loss_weight", 0.0, 1.0),
        ("loss", "False", None),
        ("masked", True, False),
    ],
)
def test_marks_are_obeyed(key, no, yes, targets, caplog):
    assert targets(marked(1, **{key: no})) == "Six.<end>"
    assert targets(marked(1, **{key: yes})) == "Nine.<end>Six.<end>"
    assert targets(marked(0, **{key: no})) == "Nine.<end>Six.<end>"
    assert "not read" not in caplog.text


@pytest.mark.parametrize(
    ("at", "key", "value"),
    [(1, "weight", 0.5), (1, "loss_mask", [0, 1]), (0, "train", True), (1, "name", "Bo")],
)
def test_other_keys_of_a_message_are_named(at, key, value, targets, caplog):
    assert targets(marked(at, **{key: value})) == "Nine.<end>Six.<end>"
    assert f"train.jsonl: keys of messages that are not read: {key}" in caplog.messages


@pytest.mark.extended
@pytest.mark.parametrize("template", [THINKING, TURNS, TRIMMING])
def test_a_think_block_is_trained_on(template, targets, caplog):
    assert targets(chat("q", THOUGHT), template=template) == f"{THOUGHT}<end>"
    assert "reasoning" not in caplog.text


@pytest.mark.parametrize("key", ["reasoning_content", "thinking"])
def test_reasoning_is_trained_on_where_the_template_writes_it(key, targets, caplog):
    record = marked(3, **{key: "Three pairs."})
    assert targets(record, template=THINKING) == f"Nine.<end>{THOUGHT}<end>"
    assert "reasoning" not in caplog.text
    assert targets(record) == "Nine.<end>Six.<end>"
    assert "leaves out the reasoning (reasoning_content or <think>) of 1 answers" in caplog.text


@pytest.mark.extended
def test_blocks_that_the_template_adds_or_removes_are_no_targets(targets, caplog):
    assert targets(chat("q", THOUGHT, "r", "Yes."), template=THINKING) == "Six.<end>Yes.<end>"
    assert "leaves out the reasoning" in caplog.text


def test_a_template_may_rewrite_answers(targets):
    template = TURNS.replace("m.content", "m.content.replace('x', 'yy')")
    assert targets(marked(1), template=template) == "Nine.<end>Siyy.<end>"


@pytest.mark.parametrize("template", [TURNS, TRIMMING, THINKING])
def test_the_template_writes_each_message_a_fixed_number_of_times(template, monkeypatch):
    written, render = [], ChatTokenizer.render
    monkeypatch.setattr(
        ChatTokenizer, "render", lambda self, said: written.extend(said) or render(self, said)
    )
    read(chat(*["q", f" {THOUGHT}\n"] * 200), template=template)
    # Four more for the check that the template has roles.
    assert len(written) == 3 * 400 + 4


def test_client_names_that_are_the_same_text_are_one_client():
    sites = ["Zürich 1", "Zu\u0308rich\xa01", "Zürich \uff11", "Bern"]
    records = [chat("q", "a", site=site) for site in sites]
    data = read(*records, client="site", test=write("other.jsonl", records[1:2]))
    assert data.client_names == ["Bern", "Zürich 1"] and data.client_ids.tolist() == [1, 1, 1, 0]
    assert data.test_client_ids.tolist() == [1]


def test_a_test_file_that_is_not_given_is_named(caplog):
    write("test.jsonl", [chat("q", "a")])
    read(chat("q", "a"))
    assert "not used: test.jsonl; dataset.test=FILE" in caplog.text


def test_unknown_fields_and_parts_are_refused():
    with pytest.raises(
        ValueError, match=r"dataset.fields has no field outptu \(did you mean output"
    ):
        read(chat("q", "a"), fields={"outptu": "a"})
    with pytest.raises(ValueError, match=r"line 1: only parts with the type text .* 'image'"):
        read(marked(0, content=[{"type": "image", "url": "bee.png"}]))


ALPACA = {"instruction": "Legs?", "output": "Six."}


@pytest.mark.parametrize(
    ("record", "metadata"),
    [
        (ALPACA, {"conversation": "c17"}),
        (ALPACA, {"conversations": ["c17", "c18"]}),
        (ALPACA, {"context": ["p1", "p2"]}),
        (ALPACA, {"context": {"page": 1}}),
        (chat("Legs?", "Six."), {"system": False}),
    ],
)
def test_metadata_under_a_usual_key_are_named_and_not_read(record, metadata, caplog):
    assert read(record | metadata).x_train.equal(read(record).x_train)
    assert any("not read" in line and next(iter(metadata)) in line for line in caplog.messages)
