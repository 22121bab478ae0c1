"""Describe every node of a configuration, with its metadata."""

from collections.abc import Iterator

from omegaconf import Container, ListConfig, Node


def nodes(cfg: Container) -> Iterator[Node]:
    yield cfg
    names = range(len(cfg)) if isinstance(cfg, ListConfig) else list(cfg)
    for name in names if not cfg._is_none() and not cfg._is_missing() else ():
        child = cfg._get_node(name)
        yield from nodes(child) if isinstance(child, Container) else (child,)


def described(cfg: Container) -> list[tuple[object, ...]]:
    data = ((type(node), node._metadata) for node in nodes(cfg))
    # Their caches hold the time.
    return [(kind, d.key, d.ref_type, d.object_type, d.optional, d.flags) for kind, d in data]
