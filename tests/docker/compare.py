"""Compares what record.sh has observed on each engine with the list of known differences.

usage: compare.py FOLDER [ENGINE]
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

HERE = Path(__file__).parent
PAGE = "docs/reference/coming-from-docker.md"
ABSENT = "absent"
ENGINES = ("blixard", "gateway")


def observations(path: Path) -> dict[str, str]:
    """Returns the value of each key. Values of a repeated key are joined."""
    found: dict[str, str] = {}
    for line in path.read_text().splitlines():
        key, _, value = line.partition("\t")
        found[key] = f"{found[key]}~{value}" if key in found else value
    if not found:
        sys.exit(f"{path} is empty")
    return found


def known_differences(engine: str) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yields the row of the page, and the patterns for the key and for both values."""
    row, only = "", ""
    for line in (HERE / "differences.txt").read_text().splitlines():
        if line.startswith(" "):
            if only in ("", engine):
                yield row, tuple(part.strip() for part in line.split(" ¦"))
        elif line and not line.startswith("#"):
            row, _, only = line.partition(" ¦ ")


def fits(patterns: tuple[str, ...], texts: tuple[str, ...]) -> bool:
    pairs = zip(patterns, texts, strict=True)
    return all(pattern == text or re.fullmatch(pattern, text) for pattern, text in pairs)


def has_problems(folder: Path, engine: str) -> bool:
    docker, blixard = (observations(folder / f"{name}.txt") for name in ("docker", engine))
    compared = [(key, docker.get(key, ABSENT), blixard.get(key, ABSENT)) for key in docker | blixard]
    differences = [found for found in compared if found[1] != found[2]]
    known = list(known_differences(engine))
    rows = re.findall(r"^\| (.*?) \|", (HERE / "../.." / PAGE).read_text(), re.MULTILINE)

    problems = [f"{PAGE} has no row: {row}" for row in dict(known) if row not in rows]
    for found in differences:
        if not any(fits(patterns, found) for _, patterns in known):
            problems.append("not listed: " + " ¦ ".join(found))
    for _, patterns in known:
        if not any(fits(patterns, found) for found in differences):
            problems.append("no longer occurs: " + " ¦ ".join(patterns))
    summary = f"{len(compared)} observations, {len(differences)} differences, {len(problems)} problems"
    print(*problems, f"{engine}: {summary}", sep="\n")
    return bool(problems)


sys.exit(any([has_problems(Path(sys.argv[1]), engine) for engine in sys.argv[2:] or ENGINES]))
