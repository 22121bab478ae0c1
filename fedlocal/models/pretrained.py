"""Wrap Transformers models so that they take and return a single tensor."""

from typing import Any

from torch import Tensor, nn


class TextClassifier(nn.Module):
    """Classifier of texts: token ids [B, length] -> logits [B, classes].

    Attributes:
        model: What `AutoModelForSequenceClassification.from_pretrained` returns, optionally with
            peft adapters.
        padding: Id of the padding token, which the model does not attend to; None uses the model's
            own padding token. A model without `config.pad_token_id`, such as GPT-2, is given this
            id.
    """

    def __init__(self, model: nn.Module, padding: int | None = None) -> None:
        super().__init__()
        config: Any = model.config
        self.model = model
        self.padding = config.pad_token_id if padding is None else padding
        if config.pad_token_id is None:
            # Decoders classify by the last token that is no padding.
            config.pad_token_id = padding

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits."""
        mask = None if self.padding is None else (x != self.padding).long()
        return self.model(input_ids=x, attention_mask=mask).logits
