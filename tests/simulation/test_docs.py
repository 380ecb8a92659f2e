"""docs/simulation.md agrees with the code, and all pages name only existing files, targets and tests."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from coordlib.testing.simulation.fault_kinds import FAULT_KINDS
from tests.simulation.campaign.campaign import MARKS_FROM_SEEDS, main
from tests.simulation.campaign.minority import PHASE_MS, PROGRESS_MS
from tests.simulation.campaign.report import FAULTS_MIN, LEADER_CHANGES_MIN, OPERATIONS_MIN
from tests.simulation.campaign.run import QUIET_MS_MAX, RECOVERY_MS_MAX

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/simulation.md").read_text(encoding="utf-8")
PAGES = {
    str(path.relative_to(ROOT)): path.read_text(encoding="utf-8")
    for path in (ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted((ROOT / "docs").rglob("*.md")))
}


def _row(kind: str) -> tuple[str, str, str, str]:
    fault = FAULT_KINDS[kind]
    lasts = (
        f"{fault.duration_ms_min / 1000:g} to {fault.duration_ms_max / 1000:g} s"
        if fault.duration_ms_max
        else "at once"
    )
    needs = (
        "a client" if fault.clients_min else f"{fault.members_min} members" if fault.members_min > 1 else ""
    )
    return kind, fault.does, lasts, needs


def test_the_table_of_faults_agrees_with_the_code() -> None:
    """The table has every kind with its text, duration and needs, in the order of the code."""
    _, _, table = PAGE.partition("| fault | what it does | lasts | needs |\n|---|---|---|---|\n")
    rows = re.findall(
        r"^\| `(\w+)` \| (.*?) \| (.*?) \| (.*?) ?\|$", table.partition("\n\n")[0], re.MULTILINE
    )
    assert rows == [_row(kind) for kind in FAULT_KINDS]


def test_the_options_of_the_command_agree_with_the_code(capsys: pytest.CaptureFixture[str]) -> None:
    """The page documents every option, and no others."""
    with pytest.raises(SystemExit):
        main(["--help"])
    known = set(re.findall(r"--[a-z]+", capsys.readouterr().out)) - {"--help"}
    assert set(re.findall(r"(?<!-)--[a-z]+", PAGE)) - {"--help"} == known


def test_the_numbers_agree_with_the_code() -> None:
    """The page has the limits of the code: times, minimum numbers of events, size of a campaign."""
    text = " ".join(PAGE.split())
    for words in (
        f"get a write done within {RECOVERY_MS_MAX // 1000} seconds",
        f"get each write done within {PROGRESS_MS // 1000} seconds",
        f"**A faulty minority**, {PHASE_MS // 1000} seconds",
        f"end what they began, within {QUIET_MS_MAX // 1000} seconds",
        f"fewer than {OPERATIONS_MIN} operations",
        f"A campaign of {MARKS_FROM_SEEDS} seeds or more",
    ):
        assert words in text
    assert (FAULTS_MIN, LEADER_CHANGES_MIN) == (10, 2), "the page has these numbers as words: ten, two"
    seeds = (ROOT / "tests/simulation/test_seeds.py").read_text(encoding="utf-8")
    assert re.findall(r"^(?:SEEDS|TWICE) = (\d+)$", seeds, re.MULTILINE) == ["40", "10"]
    assert "`make test` runs the first 40 seeds and ten of them twice" in text
    assert "make simulate SEEDS=300 TWICE=10 CORE=compiled" in (ROOT / ".ci/run").read_text(encoding="utf-8")
    assert "`.ci/run` the first 300 on the compiled core" in text


def test_every_target_that_a_page_names_exists() -> None:
    """`make X` in a page names a target of the Makefile."""
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"^([a-z0-9-]+):", makefile, re.MULTILINE))
    for name, text in PAGES.items():
        named = set(re.findall(r"`make ([a-z0-9-]+)", text)) | set(
            re.findall(r"^make ([a-z0-9-]+)", text, re.MULTILINE)
        )
        assert named <= targets, name


def test_every_link_to_a_file_works() -> None:
    """All relative links work."""
    for name, text in PAGES.items():
        links = re.findall(r"\]\(([^)#:\s]+)(?:#[^)]*)?\)", text)
        assert [link for link in links if not ((ROOT / name).parent / link).exists()] == [], name


def test_every_file_that_a_page_names_exists() -> None:
    """For example tests/unit/node/test_links.py, docs/recovery.md or coordlib/testing."""
    for name, text in PAGES.items():
        for path in re.findall(r"(?<![\w/.])(?:tests|docs|coordlib|benchmarks|examples)/[\w./-]*\w", text):
            found = ROOT / path
            assert found.exists() or found.with_suffix(".py").exists(), f"{name} names {path}"


def test_every_regression_test_of_a_bug_exists() -> None:
    """The last column of each row names at least one, and each exists. `::x` alone belongs to the file before it."""
    page = PAGES["docs/bugs-found.md"]
    rows = re.findall(r"^\| (?!defect ).*", page, re.MULTILINE)
    assert len(rows) > 20
    for row in rows:
        columns = [column.strip() for column in row.strip("|").split(" | ")]
        assert len(columns) == 4, row
        kept = columns[3]
        source = ""
        for path, test in re.findall(r"`([\w/.-]+)?(?:::(\w+))?`", kept):
            if path.startswith("tests/"):
                source = (ROOT / path).read_text(encoding="utf-8")
            if test:
                assert f"def {test}(" in source, f"{test} is not there"
        assert re.search(r"`tests/[\w/.-]+|docs/[\w.-]+", kept), f"no test is named: {row[:80]}"


def test_no_bug_is_listed_twice() -> None:
    """The first column is different in each row."""
    rows = re.findall(r"^\| (?!defect )(.*?) \|", PAGES["docs/bugs-found.md"], re.MULTILINE)
    assert len(rows) == len(set(rows))
