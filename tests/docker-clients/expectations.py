"""A plugin of pytest that applies `not-run.txt` and `expected-failures.txt` to docker-py's tests."""

from pathlib import Path

import pytest


def reasons(file: str) -> dict[str, str]:
    lines = Path(__file__).with_name(file).read_text().splitlines()
    return dict(line.split(": ", 1) for line in lines if line and not line.startswith("#"))


def name(item: pytest.Item) -> str:
    return item.nodeid.split("/")[-1]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    others, failures = tuple(reasons("not-run.txt")), reasons("expected-failures.txt")
    config.hook.pytest_deselected(items=[item for item in items if name(item).startswith(others)])
    items[:] = [item for item in items if not name(item).startswith(others)]
    unknown = set(failures) - {name(item) for item in items}
    assert not unknown, f"there are no such tests: {unknown}"
    for item in items:
        # The limits of the tests are for containers, and a guest of the lab needs seconds to boot.
        item.add_marker(pytest.mark.timeout(600), append=False)
        if name(item) in failures:
            reason = failures[name(item)]
            item.add_marker(pytest.mark.xfail(reason=reason, strict=not reason.startswith("race")))


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Shows each failure at once, because a lab may end the run."""
    if report.failed:
        print("\n" + "\n".join(report.longreprtext.splitlines()[-4:]), flush=True)
