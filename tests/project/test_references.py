"""
Check that the docs mention only files, tests, make targets and commands that exist.

Also check that each documented guarantee cites a test.
"""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from coordlib.cli.app import _parse, _parser
from coordlib.errors import QuotaExceeded
from coordlib.machine.commands import decode_reply, encode_error
from coordlib.quotas import REMEDIES, exceeded, warnings_of

ROOT = Path(__file__).parents[2]
PAGES = {
    str(path.relative_to(ROOT)): path.read_text(encoding="utf-8")
    for pattern in ("*.md", "tests/README.md", "docs/**/*.md")
    for path in sorted(ROOT.glob(pattern))
}


def _anchors(page: str) -> set[str]:
    headings = re.findall(r"^#+ (.*)", page, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def test_every_make_target_in_the_docs_exists() -> None:
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"^([a-z0-9-]+):", makefile, re.MULTILINE))
    for name, text in PAGES.items():
        named = set(re.findall(r"`make ([a-z0-9-]+)", text)) | set(
            re.findall(r"^make ([a-z0-9-]+)", text, re.MULTILINE)
        )
        assert named <= targets, name


def test_every_file_path_in_the_docs_exists() -> None:
    for name, text in PAGES.items():
        for path in re.findall(r"(?<![\w/.])(?:tests|docs|coordlib|benchmarks|examples)/[\w./-]*\w", text):
            found = ROOT / path
            assert found.exists() or found.with_suffix(".py").exists(), f"{name} names {path}"


def test_every_page_and_section_that_is_named_outside_the_site_exists() -> None:
    """Error messages, comments and the README name pages too, but `make docs` checks only the site's own links."""
    patterns = ["*.md", "Makefile", ".ci/*"]
    for folder in ("benchmarks", "coordlib", "examples", "tests", "transports"):
        patterns += [f"{folder}/**/*.py", f"{folder}/**/*.md"]
    missing = []
    for path in (path for pattern in patterns for path in ROOT.glob(pattern)):
        for page, anchor in re.findall(r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?", path.read_text(encoding="utf-8")):
            if page not in PAGES or (anchor and anchor not in _anchors(PAGES[page])):
                missing.append(f"{path.relative_to(ROOT)} names {page}#{anchor}")
    assert missing == []


def test_every_command_in_a_shell_block_parses() -> None:
    for text in PAGES.values():
        for block in re.findall(r"^```(?:sh|console)\n(.*?)^```", text, re.MULTILINE | re.DOTALL):
            for arguments in re.findall(r"(?:^[$ ]*|\$\(|python -m )coordlib ([^\n|>)]*)", block, re.MULTILINE):
                if "--help" not in arguments:
                    _parse(shlex.split(arguments, comments=True))


def test_every_command_and_option_mentioned_in_prose_exists(capsys: pytest.CaptureFixture[str]) -> None:
    """Commands in prose may omit arguments, as in `coordlib move --to`, so they are checked against `--help`."""
    parser = _parser()
    for name, text in PAGES.items():
        for words, rest in set(re.findall(r"`coordlib((?: [a-z][a-z-]*)+)([^`]*)`", text)):
            with pytest.raises(SystemExit, match="0"):
                parser.parse_args([*words.split(), "--help"])
            known = re.findall(r"--[a-z-]+", capsys.readouterr().out)
            assert set(re.findall(r"--[a-z-]+", rest)) <= set(known), f"{name}: coordlib{words}{rest}"


@pytest.mark.parametrize("limit", [limit for limit, text in REMEDIES.items() if "`coordlib " in text])
def test_the_error_and_the_warning_of_a_quota_recommend_a_command_that_exists(limit: str) -> None:
    """The replicated texts cannot change when a command is renamed."""
    with pytest.raises(QuotaExceeded) as caught:
        decode_reply(encode_error(exceeded(limit, 10, 11)))
    for text in (str(caught.value), warnings_of({limit: (9, 10)})[limit]):
        (command,) = re.findall(r"`coordlib ([^`]*)`", text)
        _parse(command.split())


def test_every_guarantee_cites_tests_that_exist() -> None:
    """A guarantee may cite either a test function, as in tests/test_x.py::test_y, or a simulator scenario script."""
    promises = re.findall(r"^(?:\*|\d+\.) .*(?:\n +.*)*", PAGES["docs/start/guarantees.md"], re.MULTILINE)
    assert promises
    for promise in promises:
        functions = re.findall(r"(tests/[\w/]+\.py)::(\w+)", promise)
        scripts = re.findall(r"tests/simulation/scenarios/scripts/[\w-]+\.txt", promise)
        assert functions or scripts, f"this guarantee cites no test: {promise}"
        for path, function in functions:
            source = (ROOT / path).read_text(encoding="utf-8")
            assert f"def {function}(" in source, f"{path} has no {function}: {promise}"
