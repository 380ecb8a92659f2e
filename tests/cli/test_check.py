"""`coordlib check`: its output and its exit codes."""

from __future__ import annotations

from pathlib import Path

from coordlib.testing.history import HistoryWriter
from tests.cli.conftest import CommandLine


def _write(path: Path, *, seen: int, unknown: int = 0) -> str:
    writer = HistoryWriter()
    writer.ok(writer.invoke("a", "put", "x", 1, 0), None, 1_000_000)
    writer.fail(writer.invoke("a", "put", "x", 2, 2_000_000), 3_000_000)
    for n in range(unknown):
        writer.invoke(f"u{n}", "cas", "x", [n, n + 1], 3_000_000)
    writer.ok(writer.invoke("b", "get", "x", None, 4_000_000), seen, 5_000_000)
    writer.dump(path)
    return str(path)


def test_a_legal_history_exits_with_0(tmp_path: Path, cli: CommandLine) -> None:
    path = _write(tmp_path / "h", seen=1, unknown=2)
    assert cli(f"check {path}") == "legal: 5 operations (1 failed, 2 of unknown outcome) on 1 keys"


def test_an_illegal_history_exits_with_1_and_an_explanation(tmp_path: Path, cli: CommandLine) -> None:
    out = cli(f"check {_write(tmp_path / 'h', seen=2)}", 1)
    assert out.startswith(
        "illegal: 3 operations (1 failed, 0 of unknown outcome) on 1 keys\n\nregister 'x' is not"
    )
    assert "get -> 2: it read 2, but the register holds" in out and 'status "fail"' in out


def test_an_unfinished_check_exits_with_2(tmp_path: Path, cli: CommandLine) -> None:
    """Without enough steps or time, the result is unknown and never legal."""
    path = _write(tmp_path / "h", seen=1, unknown=5)
    for limit in ("--steps 1", "--time-limit 0.000000001"):
        out = cli(f"check {path} {limit}", 2)
        assert out.startswith("unknown: ") and "could not be checked within the budget: register 'x'" in out


def test_several_files_are_one_history(tmp_path: Path, cli: CommandLine) -> None:
    """A value that one process has written is read in the file of another one."""
    writer = HistoryWriter()
    writer.ok(writer.invoke("c", "get", "x", None, 6_000_000), 7, 7_000_000)
    writer.dump(tmp_path / "reader")
    legal = _write(tmp_path / "h", seen=1)
    cli(f"check {legal} {tmp_path / 'reader'}", 1)
    writer = HistoryWriter()
    writer.ok(writer.invoke("d", "put", "x", 7, 5_500_000), None, 6_500_000)
    writer.dump(tmp_path / "writer")
    cli(f"check {legal} {tmp_path / 'reader'} {tmp_path / 'writer'}")


def test_unreadable_files_exit_with_2(tmp_path: Path, cli: CommandLine) -> None:
    """A missing file, a bad line, an empty history. Each gives one message, without a traceback."""
    bad = tmp_path / "bad"
    bad.write_text('{"client": "a"}\n')
    empty = tmp_path / "empty"
    empty.write_text("\n")
    for arguments, said in (
        (tmp_path / "nowhere", "nowhere: No such file"),
        (f"{_write(tmp_path / 'h', seen=1)} {bad}", "bad, line 1: 'op' is missing"),
        (empty, "no operations in"),
        (f"{bad} --time-limit 0", "--time-limit must be more than 0"),
    ):
        message = cli.refusal(f"check {arguments}")
        assert message.startswith("coordlib check: ") and said in message
