"""Tokenize a conversation with a chat template, and mark the tokens of the answers.

The rendered text is tokenized as a whole, as it is at inference time.
"""

import logging
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.data.loaders.text.answer_spans import extract_reasoning, find_answer_spans
from fedlocal.data.loaders.text.conversations import Conversation
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.reading import FileRefused, read_text, wrap_parse_errors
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
            spans = find_answer_spans(self.render, example.messages, example.answer_indices, text)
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
        positions = [
            at
            for span in spans
            for at in self._find_answer_tokens(example, text, ids, token_ends, span)
        ]
        num_dropped_reasonings = sum(
            extract_reasoning(example.messages[at]) not in text[start:end]
            for at, (start, end) in zip(example.answer_indices, spans, strict=True)
        )
        return (
            ids[: max(positions, default=-1) + 1],
            np.array(positions, np.int64),
            num_dropped_reasonings,
        )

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

    def _find_answer_tokens(
        self,
        example: Conversation,
        text: str,
        ids: IntArray,
        token_ends: IntArray,
        span: tuple[int, int],
    ) -> range:
        """Return the token positions of an answer and its end token, which may follow a space.

        Args:
            example: The conversation, for error messages.
            text: The rendered conversation.
            ids: The token ids of `text`.
            token_ends: The character offset at which each token ends.
            span: The (start, end) character offsets of the answer.
        """
        start, end = span
        after_whitespace = next(_WHITESPACE_PATTERN.finditer(text, end)).end()
        first, last = np.searchsorted(token_ends, [start, after_whitespace], "right")
        if last == len(ids) or ids[last] not in self.end_token_ids:
            raise self._build_template_error(
                example, "has no special token after an answer to mark its end"
            )
        return range(first, last + 1)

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
        return ChatTokenizer(
            tokenizer,
            _build_builtin_chat_template(name, tokenizer),
            "the plain template",
            end_token_ids,
        )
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


def _build_builtin_chat_template(tokenizer_name: str, tokenizer: Any) -> str:
    """Return the Jinja source of the built-in "### User: ... ### Assistant: ..." chat template.

    The template starts with a BOS token if the tokenizer adds one to every text. A warning shows
    the format if the tokenizer, called `tokenizer_name` in messages, has no template of its own.

    Raises:
        ValueError: The tokenizer has no end-of-sequence token.
    """
    if tokenizer.eos_token is None:
        raise ValueError(
            f"dataset.tokenizer={tokenizer_name} has no end-of-sequence token; use the tokenizer of"
            " a causal language model"
        )
    adds_bos = tokenizer("a")["input_ids"][:1] == [tokenizer.bos_token_id]
    preview = f"### User:\n...\n\n### Assistant:\n...{tokenizer.eos_token}"
    if not tokenizer.chat_template:
        log.warning("%s has no chat template; the plain one is %r", tokenizer_name, preview)
    return "{{ bos_token }}" * adds_bos + PLAIN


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
