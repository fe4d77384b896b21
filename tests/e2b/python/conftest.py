"""The fixtures of all cases."""

import os

import pytest
from e2b import Sandbox


@pytest.fixture(scope="session")
def sandbox() -> Sandbox:
    """The sandbox of busybox that all cases share. A case must leave it running."""
    return Sandbox.connect(os.environ["SANDBOX_ID"])


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "long: runs only with LONG=1")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    if os.environ.get("LONG") != "1":
        items[:] = [item for item in items if not item.get_closest_marker("long")]
