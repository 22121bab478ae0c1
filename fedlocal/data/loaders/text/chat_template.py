"""Tokenize a conversation with a chat template, and mark the tokens of the answers.

The rendered text is tokenized as a whole, as it is at inference time. To locate the answers, the
conversation is rendered a second time with placeholders for them, so the template needs no answer
markers. All answers are replaced at once, which takes time linear in the number of turns.
"""

import logging
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import accumulate
from os.path import commonprefix
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.data.loaders.text.chat_forms import REASONING_KEYS, Conversation
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.files.reading import FileRefused, read_text, wrap_parse_errors
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# The fallback chat template, which dataset.template=plain also selects.
PLAIN = (
    "{% for message in messages %}"
    "{{ '### ' + message.role | capitalize + ':\n' + message.content }}"
    "{{ (eos_token if message.role == 'assistant' else '') + '\n\n' }}"
    "{% endfor %}{{ '### Assistant:\n' if add_generation_prompt else '' }}"
)
_TEMPLATE_ADVICE = "give dataset.template=plain, or a file with another template"
_WHITESPACE_PATTERN = re.compile(r"\s*")

Messages = list[dict[str, str]]
# The start and the exclusive end of an answer, as character offsets.
Span = tuple[int, int]

# Around the number of a placeholder; Unicode keeps these characters out of texts.
_PLACEHOLDER_START = "\ufdd0"
_PLACEHOLDER_END = "\ufdd1"
_PLACEHOLDER_PATTERN = re.compile(rf"{_PLACEHOLDER_START}(\d+){_PLACEHOLDER_END}")
_THINK_START_TAG = "<think>"
_THINK_END_TAG = "</think>"


@dataclass(frozen=True, eq=False)
class ChatTokenizer:
    """A Hugging Face tokenizer together with the chat template that formats its conversations.

    Attributes:
        tokenizer: A fast tokenizer, which gives the character offsets of each token.
        template: The Jinja source; None uses the tokenizer's template.
        template_name: Name of the template in messages.
        end_token_ids: Tokens that may end an answer.
    """

    tokenizer: Any
    template: str | None
    template_name: str
    end_token_ids: frozenset[int]

    def render(self, messages: list[dict[str, str]]) -> str:
        """Render the messages with the chat template."""
        template = self.template
        return self.tokenizer.apply_chat_template(messages, chat_template=template, tokenize=False)

    def encode(self, example: Conversation) -> tuple[IntArray, IntArray, int]:
        """Tokenize a conversation up to the end of its last answer.

        Returns:
            The tokens, the positions of those in answers, and the number of answers whose reasoning
            the template leaves out.

        Raises:
            ValueError: The template rejects the messages, omits a message, or has no end token
                after an answer.
        """
        with wrap_parse_errors(Path(example.location), f"messages for {self.template_name}"):
            text = self.render(example.messages)
            spans = _find_answer_spans(self.render, example.messages, example.answer_indices, text)
            if spans is None:
                raise self._build_template_error(
                    example, "does not write the answer as one contiguous text"
                )
            # Half an emoji (a lone surrogate) fails here more clearly than in the tokenizer.
            text.encode()
            encoding = self.tokenizer(
                text, add_special_tokens=False, return_offsets_mapping=True, verbose=False
            )
        self._check_prompts(example, text)
        ids = np.array(encoding["input_ids"])
        token_ends = np.array([end for _, end in encoding["offset_mapping"]])
        positions = list[int]()
        for start, end in spans:
            # An answer includes its end token, which may follow a space.
            after_whitespace = next(_WHITESPACE_PATTERN.finditer(text, end)).end()
            first, last = np.searchsorted(token_ends, [start, after_whitespace], "right")
            if last == len(ids) or ids[last] not in self.end_token_ids:
                raise self._build_template_error(
                    example, "has no special token after an answer to mark its end"
                )
            positions += range(first, last + 1)
        num_dropped_reasonings = sum(
            _extract_reasoning(example.messages[at]) not in text[start:end]
            for at, (start, end) in zip(example.answer_indices, spans, strict=True)
        )
        length = max(positions, default=-1) + 1
        return ids[:length], np.array(positions, np.int64), num_dropped_reasonings

    def _check_prompts(self, example: Conversation, text: str) -> None:
        """Raise FileRefused if the rendered text omits a user or system message.

        Each search starts at the previous match.
        """
        position = 0
        for message in example.messages:
            if message["role"] != "assistant":
                offset = text.find(message["content"].strip(), position)
                position = max(position, offset)
                if offset < 0 and message["content"].strip() not in text:
                    raise self._build_template_error(
                        example, f"leaves out the message of the {message['role']}"
                    )

    def _build_template_error(self, example: Conversation, problem: str) -> FileRefused:
        """Build the error for a conversation that the template cannot render correctly."""
        return FileRefused(
            f"{example.location}: {self.template_name} {problem}; {_TEMPLATE_ADVICE}"
        )


def load_chat_tokenizer(name: str, template: str | None) -> ChatTokenizer:
    """Load a Hugging Face tokenizer, and choose the chat template that formats conversations.

    Args:
        name: The tokenizer's name on the Hub, or its local folder.
        template: Path of a Jinja file, or "plain" for the built-in template. None uses the
            tokenizer's template, or the built-in one if the tokenizer has none.

    Raises:
        ImportError: transformers is missing.
        ValueError: The tokenizer cannot be loaded, or the template does not distinguish user
            messages from assistant messages.
    """
    tokenizer = _load_tokenizer(name)
    end_token_ids = frozenset({*tokenizer.all_special_ids, *tokenizer.added_tokens_decoder})
    if template == "plain" or (template is None and not tokenizer.chat_template):
        if tokenizer.eos_token is None:
            raise ValueError(
                f"dataset.tokenizer={name} has no end-of-sequence token; use the tokenizer of"
                " a causal language model"
            )
        # The template starts with a BOS token if the tokenizer adds one to every text.
        adds_bos = tokenizer("a")["input_ids"][:1] == [tokenizer.bos_token_id]
        if not tokenizer.chat_template:
            preview = f"### User:\n...\n\n### Assistant:\n...{tokenizer.eos_token}"
            log.warning("%s has no chat template; the plain one is %r", name, preview)
        plain = "{{ bos_token }}" * adds_bos + PLAIN
        return ChatTokenizer(tokenizer, plain, "the plain template", end_token_ids)
    custom_template = None if template is None else read_text(Path(template).expanduser())
    chat = ChatTokenizer(
        tokenizer, custom_template, f"the chat template of {template or name}", end_token_ids
    )
    _check_template_separates_roles(chat)
    return chat


def _load_tokenizer(name: str) -> Any:
    """Load a fast `transformers` tokenizer from a local folder or the Hub."""
    try:
        from transformers import AutoTokenizer  # pyright: ignore[reportMissingImports]
    except ImportError as error:
        raise ImportError(
            "dataset=instructions needs a package: uv pip install 'fedlocal[language]'"
        ) from error
    advice = "give a folder of save_pretrained, or a name on Hugging Face if the Hub is reachable"
    with wrap_parse_errors(Path(name), "a tokenizer", advice), _silence_hub_retries():
        tokenizer = AutoTokenizer.from_pretrained(
            str(Path(name).expanduser()) if name.startswith("~") else name, trust_remote_code=False
        )
        if not tokenizer.is_fast:
            raise ValueError("it is not a fast tokenizer, so it gives no character offsets")
        # transformers makes one of special tokens alone for a folder that has only a model.
        if len(tokenizer) <= len(tokenizer.added_tokens_decoder) + 1:
            raise ValueError("it has no vocabulary")
    return tokenizer


@contextmanager
def _silence_hub_retries() -> Iterator[None]:
    """Suppress Hugging Face Hub warnings in the block, such as those about connection retries.

    An unreachable Hub would otherwise log twenty lines before the actual error.
    """
    hub = logging.getLogger("huggingface_hub")
    before = hub.level
    hub.setLevel(logging.ERROR)
    try:
        yield
    finally:
        hub.setLevel(before)


def _check_template_separates_roles(chat_tokenizer: ChatTokenizer) -> None:
    """Raise ValueError if the template renders user and assistant messages identically."""

    def render_with_roles(*roles: str) -> str:
        """Render a question and an answer under these roles."""
        pairs = zip(roles, ("Question", "Answer"), strict=True)
        return chat_tokenizer.render([{"role": role, "content": text} for role, text in pairs])

    with wrap_parse_errors(Path(chat_tokenizer.template_name), "a template", _TEMPLATE_ADVICE):
        usual = render_with_roles("user", "assistant")
        swapped = None
    # A template that refuses this order knows roles.
    with suppress(Exception):
        swapped = render_with_roles("assistant", "user")
    if usual == swapped:
        raise ValueError(
            f"{chat_tokenizer.template_name} has no roles: it renders user and assistant messages"
            f" in the same way, {usual!r:.80}; {_TEMPLATE_ADVICE}"
        )


def _find_answer_spans(
    render: Callable[[Messages], str], messages: Messages, answer_indices: Sequence[int], text: str
) -> list[Span] | None:
    """Locate the assistant's answers in a conversation that a chat template has rendered.

    `render` applies the template, and `text` is `render(messages)`.

    Returns:
        The (start, end) character offsets of each answer in `text`, including any chain of thought.
        None if the template does not render every answer contiguously.
    """
    if _PLACEHOLDER_START not in text:
        spans = _find_verbatim_answer_spans(render, messages, answer_indices, text)
        if spans is not None:
            return spans
    # The template rewrites the text of an answer, so only its surroundings can be recognized.
    single_spans = [
        _find_one_answer_span(render, messages, index, text) for index in answer_indices
    ]
    return None if None in single_spans else [span for span in single_spans if span]


def _extract_reasoning(message: dict[str, str]) -> str:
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
    start = 0
    if content.lstrip().startswith(_THINK_START_TAG):
        start = content.index(_THINK_START_TAG) + len(_THINK_START_TAG)
    return content[:start], content[start:first], content[first:last], content[last:]


def _find_verbatim_answer_spans(
    render: Callable[[Messages], str], messages: Messages, answer_indices: Sequence[int], text: str
) -> list[Span] | None:
    """Locate all answers as `_find_answer_spans` does, by one rendering with placeholders.

    The result is None unless the template copies the answers verbatim, up to outer whitespace.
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
        placeholder = f"{_PLACEHOLDER_START}{len(replaced_texts) - 1}{_PLACEHOLDER_END}"
        bare[index] = {"role": "assistant", "content": placeholder}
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
    bare_order = [message_indices[int(one)] for one in bare_pieces[1::2]]
    is_complete = bare_order == [*answer_indices] == sorted({*order})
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

    This prefix comes before the answer's placeholder, yet belongs to the answer. It is told from
    the template's own text by a second rendering, without reasoning and outer whitespace.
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
