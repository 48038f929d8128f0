"""Every guarantee in docs/limits.md names tests that exist."""

import re
from pathlib import Path

TESTS = Path(__file__).parent
GUARANTEES = (TESTS.parent / "docs/limits.md").read_text().partition("\n## Guarantees\n")[2]


def test_every_guarantee_names_tests_that_exist() -> None:
    rows = [line.split("|") for line in GUARANTEES.splitlines() if re.match(r"\| (?!Guarantee )", line)]
    assert len(rows) > 10
    for _, guarantee, tests, _ in rows:
        named = re.findall(r"`(\S+\.py)`", tests)
        assert named, guarantee
        assert [name for name in named if not (TESTS / name).is_file()] == []
