"""The pages name only files, tests, targets of make and commands that exist. Each promise names a test."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from coordlib.cli.app import _parse, _parser

ROOT = Path(__file__).parents[2]
PAGES = {
    str(path.relative_to(ROOT)): path.read_text(encoding="utf-8")
    for path in (ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted((ROOT / "docs").rglob("*.md")))
}


def test_every_target_that_a_page_names_exists() -> None:
    """`make X` in a page names a target of the Makefile."""
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"^([a-z0-9-]+):", makefile, re.MULTILINE))
    for name, text in PAGES.items():
        named = set(re.findall(r"`make ([a-z0-9-]+)", text)) | set(
            re.findall(r"^make ([a-z0-9-]+)", text, re.MULTILINE)
        )
        assert named <= targets, name


def test_every_file_that_a_page_names_exists() -> None:
    """For example tests/unit/node/network/test_links.py, docs/operate/incidents.md or coordlib/testing."""
    for name, text in PAGES.items():
        for path in re.findall(r"(?<![\w/.])(?:tests|docs|coordlib|benchmarks|examples)/[\w./-]*\w", text):
            found = ROOT / path
            assert found.exists() or found.with_suffix(".py").exists(), f"{name} names {path}"


def test_every_command_in_a_block_is_accepted() -> None:
    for text in PAGES.values():
        for block in re.findall(r"^```(?:sh|console)\n(.*?)^```", text, re.MULTILINE | re.DOTALL):
            for arguments in re.findall(r"(?:^[$ ]*|\$\(|python -m )coordlib ([^\n|>)]*)", block, re.MULTILINE):
                if "--help" not in arguments:
                    _parse(shlex.split(arguments, comments=True))


def test_every_command_in_a_sentence_exists_with_its_options(capsys: pytest.CaptureFixture[str]) -> None:
    """A sentence may leave out arguments, as in `coordlib move --to`."""
    parser = _parser()
    for name, text in PAGES.items():
        for words, rest in set(re.findall(r"`coordlib((?: [a-z][a-z-]*)+)([^`]*)`", text)):
            with pytest.raises(SystemExit, match="0"):
                parser.parse_args([*words.split(), "--help"])
            known = re.findall(r"--[a-z-]+", capsys.readouterr().out)
            assert set(re.findall(r"--[a-z-]+", rest)) <= set(known), f"{name}: coordlib{words}{rest}"


def test_every_promise_names_tests_that_exist() -> None:
    """Each item of the guarantees names a function, as in tests/test_x.py::test_y, or the script of a scenario."""
    in_readme = PAGES["README.md"].partition("\n## Guarantees\n")[2]
    for text in (PAGES["docs/start/guarantees.md"], in_readme):
        promises = re.findall(r"^(?:\*|\d+\.) .*(?:\n +.*)*", text, re.MULTILINE)
        assert promises
        for promise in promises:
            functions = re.findall(r"(tests/[\w/]+\.py)(?:::|#)(\w+)", promise)
            scripts = re.findall(r"tests/simulation/scenarios/scripts/[\w-]+\.txt", promise)
            assert functions or scripts, f"no test attacks this: {promise}"
            for path, function in functions:
                source = (ROOT / path).read_text(encoding="utf-8")
                assert f"def {function}(" in source, f"{path} has no {function}: {promise}"
