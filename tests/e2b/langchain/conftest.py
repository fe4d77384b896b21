"""Marks the tests in `expected-failures.txt`. One of them that passes fails the run."""

from pathlib import Path

import pytest


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    lines = Path(__file__).with_name("expected-failures.txt").read_text().splitlines()
    reasons = dict(line.split(": ", 1) for line in lines if not line.startswith("#"))
    assert len(reasons) <= 0.05 * len(items), "at least 95 % of the suite must pass"
    for item in items:
        if item.name in reasons:
            item.add_marker(pytest.mark.xfail(reason=reasons[item.name], strict=True))
