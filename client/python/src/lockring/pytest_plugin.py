"""The fixture for pytest, which finds it when this package is installed."""

from collections.abc import Iterator

import pytest

from .testing import Node


@pytest.fixture  # type: ignore[untyped-decorator]  # mypy skips pytest, see pyproject.toml
def lockring_node() -> Iterator[Node]:
    """A real node for this test, with `client`, `endpoint` and `take_away(name)`."""
    with Node() as node:
        yield node
