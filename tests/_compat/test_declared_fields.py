"""A base class sees the same fields of a new subclass on every Python."""

import sys
from dataclasses import KW_ONLY, field, make_dataclass
from typing import ClassVar

import pytest

from fedlocal._compat.declared_fields import list_declared_fields

# The first tier also runs on the newest Python.
pytestmark = pytest.mark.smoke


class Base:
    inherited: int

    def __init_subclass__(cls):
        cls.declared = list_declared_fields(cls)


def test_only_own_fields_are_listed_in_order():
    class Child(Base):
        second: int
        constant: ClassVar[int] = 1
        _: KW_ONLY
        first: int = 1

    assert Child.declared == ["second", "first"]


def test_the_fields_of_a_generated_class_are_listed():
    child = make_dataclass("Child", [("size", int, field(default=1))], bases=(Base,))
    assert child.declared == ["size"]


@pytest.mark.skipif(sys.version_info < (3, 14), reason="needs deferred annotations")
def test_an_annotation_may_name_its_own_class():
    class Child(Base):
        parent: Child | None  # noqa: F821
        instances: ClassVar[list[Child]]  # noqa: F821

    assert Child.declared == ["parent"]
