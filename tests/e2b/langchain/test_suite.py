"""The sandbox suite of `langchain-tests`, through the adapter `langchain-e2b`."""

from collections.abc import Iterator

import pytest
from e2b import Sandbox
from langchain_e2b import E2BSandbox
from langchain_tests.integration_tests import SandboxIntegrationTests


class TestSuite(SandboxIntegrationTests):  # type: ignore[misc]
    @pytest.fixture(scope="class")
    def sandbox(self) -> Iterator[E2BSandbox]:
        with Sandbox.create("python", timeout=3600, memory_mb=512, request_timeout=300) as sandbox:
            yield E2BSandbox(sandbox=sandbox)
