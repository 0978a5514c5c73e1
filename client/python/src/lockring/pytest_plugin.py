"""A pytest plugin that provides the `lockring_node` fixture. pytest loads it automatically."""

from collections.abc import Iterator

import pytest

from .testing import Node


@pytest.fixture
def lockring_node() -> Iterator[Node]:
    """Starts a real node for this test, with `client`, `endpoint` and `take_away(name)`."""
    with Node() as node:
        yield node
