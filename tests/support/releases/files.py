"""
The files of the *samples*: data that each release has written, and that all later releases must be able to use.

Most samples are archives. They hold the data directory of the only member, "a", and any other files that belong to it.
"""

from __future__ import annotations

import tarfile
from fnmatch import fnmatch
from pathlib import Path

import pytest

RELEASES = Path(__file__).resolve().parents[2] / "integration" / "cli" / "releases"

# These files only describe the processes that last ran the member.
_NOT_DATA = ("lock", "member.json", "turns", "attached-*")


def each_release(*names: str) -> pytest.MarkDecorator:
    """Return a mark that runs a test for each file of any release with one of `names`, which is passed as `sample`."""
    samples = [sample for name in names for sample in sorted(RELEASES.glob(f"*/{name}"))]
    ids = [sample.parent.name if len(names) == 1 else f"{sample.parent.name}/{sample.name}" for sample in samples]
    return pytest.mark.parametrize("sample", samples, ids=ids)


def pack(directory: Path, sample: Path) -> None:
    """Archive the files in `directory`, without their owners and dates. The suffix of `sample` sets the compression."""
    with tarfile.open(sample, "x:gz") if sample.suffix == ".gz" else tarfile.open(sample, "x:xz") as archive:
        for path in sorted(directory.rglob("*")):
            if not path.is_file() or any(fnmatch(path.name, pattern) for pattern in _NOT_DATA):
                continue
            entry = tarfile.TarInfo(path.relative_to(directory).as_posix())
            entry.size = path.stat().st_size
            with path.open("rb") as content:
                archive.addfile(entry, content)


def unpack(sample: Path, directory: Path) -> None:
    """Extract an archive into `directory`, with the permissions that a member gives its own files."""
    with tarfile.open(sample) as archive:
        for entry in archive:
            content = archive.extractfile(entry)
            assert content is not None
            for parent in reversed(Path(entry.name).parents):
                (directory / parent).mkdir(mode=0o700, exist_ok=True)
            path = directory / entry.name
            path.touch(mode=0o600)
            path.write_bytes(content.read())
