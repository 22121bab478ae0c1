"""Locate the assistant's answers in the text that a chat template renders.

The conversation is rendered a second time with placeholders for the answers, so the chat template
needs no answer markers. All answers are replaced at once, which takes time linear in the number of
turns.
"""

import re
from collections.abc import Callable, Sequence
from itertools import accumulate
from os.path import commonprefix

from fedlocal.data.loaders.text.chat_forms import REASONING_KEYS

Messages = list[dict[str, str]]
# The start and the exclusive end of an answer, as character offsets.
Span = tuple[int, int]

# Around the number of a placeholder; Unicode keeps these characters out of texts.
_PLACEHOLDER_START = "\ufdd0"
_PLACEHOLDER_END = "\ufdd1"
_PLACEHOLDER_PATTERN = re.compile(rf"{_PLACEHOLDER_START}(\d+){_PLACEHOLDER_END}")
_THINK_START_TAG = "<think>"
_THINK_END_TAG = "</think>"


def find_answer_spans(
    render: Callable[[Messages], str], messages: Messages, answer_indices: Sequence[int], text: str
) -> list[Span] | None:
    """Locate the assistant's answers in a conversation that a chat template has rendered.

    Args:
        render: Formats a list of messages as text with the chat template.
        messages: The conversation.
        answer_indices: Indices of the messages to find.
        text: The result of `render(messages)`.

    Returns:
        The (start, end) character offsets of each answer in `text`, including any chain of thought.
        None if the template does not render every answer contiguously.
    """
    spans = (
        None
        if _PLACEHOLDER_START in text
        else _find_verbatim_answer_spans(render, messages, answer_indices, text)
    )
    if spans is not None:
        return spans
    # The template rewrites the text of an answer, so only its surroundings can be recognized.
    single_spans = [
        _find_one_answer_span(render, messages, index, text) for index in answer_indices
    ]
    return None if None in single_spans else [span for span in single_spans if span]


def extract_reasoning(message: dict[str, str]) -> str:
    """Return the chain of thought that precedes an assistant's answer; "" if there is none.

    It is taken from the message's `reasoning_content`, or else from a <think> block in `content`.
    """
    return (message.get(REASONING_KEYS[0]) or _split_think_block(message["content"])[1]).strip()


def _split_think_block(content: str) -> tuple[str, str, str, str]:
    """Split "<think>reasoning</think>answer" into (opening tag, reasoning, closing tag, answer).

    Without a closing tag, the whole `content` is the answer, and the other three strings are empty.
    """
    first = content.find(_THINK_END_TAG)
    last = content.rfind(_THINK_END_TAG) + len(_THINK_END_TAG)
    if first < 0:
        return "", "", "", content
    start = (
        content.index(_THINK_START_TAG) + len(_THINK_START_TAG)
        if content.lstrip().startswith(_THINK_START_TAG)
        else 0
    )
    return content[:start], content[start:first], content[first:last], content[last:]


def _find_verbatim_answer_spans(
    render: Callable[[Messages], str], messages: Messages, answer_indices: Sequence[int], text: str
) -> list[Span] | None:
    """Locate all assistant answers in a rendered chat, by re-rendering it with placeholders.

    Args:
        render: Formats a list of messages as text with the chat template.
        messages: The conversation.
        answer_indices: Indices of the messages to locate.
        text: The result of `render(messages)`.

    Returns:
        The (start, end) character offsets of each answer in `text`. None unless the template copies
        the answers verbatim, apart from trimming whitespace.
    """
    replaced_texts = list[str]()
    message_indices = list[int]()

    def to_placeholder(part: str, index: int) -> str:
        start = len(part) - len(part.lstrip())
        end = len(part.rstrip())
        replaced_texts.append(part.strip())
        message_indices.append(index)
        placeholder = f"{_PLACEHOLDER_START}{len(replaced_texts) - 1}{_PLACEHOLDER_END}"
        return f"{part[:start]}{placeholder}{part[max(start, end) :]}"

    # `shaped` keeps the spaces and the reasoning of each answer, and `bare` has neither.
    shaped = [*messages]
    bare = [*messages]
    for index in answer_indices:
        opening, thought, closing, final = _split_think_block(messages[index]["content"])
        content = (
            opening + (to_placeholder(thought, index) if thought.strip() else thought) + closing
        )
        shaped[index] = {"role": "assistant", "content": content + to_placeholder(final, index)}
        bare[index] = {
            "role": "assistant",
            "content": f"{_PLACEHOLDER_START}{len(replaced_texts) - 1}{_PLACEHOLDER_END}",
        }
        if reasoning := messages[index].get(REASONING_KEYS[0]):
            shaped[index] |= dict.fromkeys(REASONING_KEYS, to_placeholder(reasoning, index))
    pieces = _PLACEHOLDER_PATTERN.split(render(shaped))
    bare_pieces = pieces if shaped == bare else _PLACEHOLDER_PATTERN.split(render(bare))
    numbers = [*map(int, pieces[1::2])]
    filled = [
        replaced_texts[int(piece)] if position % 2 else piece
        for position, piece in enumerate(pieces)
    ]
    order = [message_indices[number] for number in numbers]
    is_in_order = order == sorted(order) and len({*numbers}) == len(numbers)
    is_complete = (
        [message_indices[int(one)] for one in bare_pieces[1::2]]
        == [*answer_indices]
        == sorted({*order})
    )
    if not (is_in_order and is_complete and "".join(filled) == text):
        return None
    ends = [*accumulate(map(len, filled))]
    spans = dict[int, Span]()
    for position, index in enumerate(order):
        if index in spans:
            start = spans[index][0]
        else:
            prefix_length = _count_answer_prefix_chars(
                pieces[2 * position], bare_pieces[2 * len(spans)]
            )
            start = ends[2 * position] - prefix_length
        spans[index] = start, ends[2 * position + 1]
    return [*spans.values()]


def _count_answer_prefix_chars(text_before_answer: str, text_before_plain_answer: str) -> int:
    """Return the length of the whitespace and <think> tag with which a rendered answer begins.

    An assistant's answer is located in a chat template's output by substituting a placeholder for
    its text. This prefix comes before the placeholder, yet belongs to the answer. Comparing two
    renderings separates the prefix from the template's own text.

    Args:
        text_before_answer: The rendered text before the placeholder, which may end in a <think>
            tag.
        text_before_plain_answer: The same text when the answer has neither reasoning nor outer
            whitespace.
    """
    text_before_answer = text_before_answer.lstrip()
    shared = commonprefix([text_before_answer, text_before_plain_answer.lstrip()])  # noqa: RUF071 (texts, not paths)
    # A template that gives a bare answer an empty block has the opening tag in both texts.
    if shared.rstrip().endswith(_THINK_START_TAG) and shared != text_before_plain_answer.lstrip():
        shared = shared.rstrip().removesuffix(_THINK_START_TAG)
    return len(text_before_answer) - len(shared)


def _find_one_answer_span(
    render: Callable[[Messages], str], messages: Messages, answer_index: int, text: str
) -> Span | None:
    """Return the (start, end) character offsets of `messages[answer_index]` in a rendered chat.

    `render` applies the chat template, and `text` is `render(messages)`. The chat is rendered again
    with a placeholder instead of the answer. The result is None unless the placeholder appears
    exactly once and the text around it is unchanged.
    """
    marked = [*messages]
    marked[answer_index] = {"role": "assistant", "content": _PLACEHOLDER_START + _PLACEHOLDER_END}
    before, *after = render(marked).split(_PLACEHOLDER_START + _PLACEHOLDER_END)
    if len(after) != 1 or not (text.startswith(before) and text.endswith(after[0])):
        return None
    return len(before), len(text) - len(after[0])
