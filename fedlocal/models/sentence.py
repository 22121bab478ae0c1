"""A convolutional network over the words of a text."""

from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedlocal.data.loaders.text.vocabulary import read_word_vectors
from fedlocal.models.shapes import check_sizes_positive, parse_sequence_length


def text_cnn(
    input_shape: Sequence[int],
    num_outputs: int,
    num_tokens: int,
    embedding: int = 50,
    filters: int = 100,
    widths: Sequence[int] = (3, 4, 5),
    word_vectors: str | None = None,
) -> nn.Module:
    """Return TextCNN: embeddings, filters of several widths, ReLU, max over time, a linear map.

    Source: Kim. Convolutional Neural Networks for Sentence Classification. 2014.
    https://arxiv.org/abs/1408.5882; used by VRL-SGD, 2019. https://arxiv.org/abs/1912.12844 (word
    vectors of 50, 100 filters per width). Differences from both: no dropout; and no norm
    constraint (Kim).

    Args:
        input_shape: (length,).
        num_outputs: Number of classes.
        num_tokens: Size of the vocabulary; token 0 is padding, whose vector is 0, and 1 is the
            unknown word.
        embedding: Width of a word vector.
        filters: Number of filters per width.
        widths: Filter widths, in words.
        word_vectors: File of initial vectors of tokens 2, 3, ..., which must be the dataset's
            `word_vectors` as well. They are trained like the rest.

    Raises:
        FileNotFoundError: No file at `word_vectors`.
        ValueError: Not a sequence of tokens, a sequence shorter than a filter, a size below 1, or
            word vectors of a different number or width.
    """
    if not widths:
        raise ValueError("model text_cnn: widths must name at least one filter width, got []")
    check_sizes_positive(
        "text_cnn", {"widths": min(widths), "embedding": embedding, "filters": filters}
    )
    parse_sequence_length(input_shape, "text_cnn", min_length=max(widths))
    model = TextCNN(num_outputs, num_tokens, embedding, filters, widths)
    if word_vectors is not None:
        _load_word_vectors(word_vectors, model.words)
    return model


class TextCNN(nn.Module):
    """Kim's convolutional text classifier; the padding token 0 is always embedded as zeros."""

    def __init__(
        self,
        num_outputs: int,
        num_tokens: int,
        embedding: int,
        filters: int,
        widths: Sequence[int],
    ) -> None:
        super().__init__()
        self.words = nn.Embedding(num_tokens, embedding)
        # Kim's range: the variance is then about that of trained vectors.
        nn.init.uniform_(self.words.weight, -0.25, 0.25)
        self.filters = nn.ModuleList(nn.Conv1d(embedding, filters, width) for width in widths)
        self.classes = nn.Linear(filters * len(widths), num_outputs)

    def forward(self, x: Tensor) -> Tensor:
        """Map indices [batch, length] -> [batch, num_outputs]."""
        vectors = self.words(x) * (x != 0).unsqueeze(-1)
        channels = vectors.transpose(1, 2)
        pooled = [F.relu(conv(channels)).amax(-1) for conv in self.filters]
        return self.classes(torch.cat(pooled, dim=-1))


def _load_word_vectors(path: str, embedding: nn.Embedding) -> None:
    """Copy pretrained vectors into the embedding, after its rows for padding and unknown words."""
    _, vectors = read_word_vectors(path, limit=embedding.num_embeddings - 2)
    expected_shape = (embedding.num_embeddings - 2, embedding.embedding_dim)
    if vectors.shape != expected_shape:
        raise ValueError(
            f"model text_cnn: {path} has vectors {list(vectors.shape)} but {list(expected_shape)}"
            " are needed; give dataset.word_vectors the same file and set model.embedding to the"
            " vectors' width"
        )
    with torch.no_grad():
        embedding.weight[2:] = torch.from_numpy(vectors)
