"""
The settings that name directories: checking their paths, and creating the development cluster of `local_dir`.

`local_dir` differs from `local()` in that all processes and cluster objects share one cluster, which survives a reload.
It is never a default, because a missing setting in production would then give each host its own locks.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from typing import Any, Final

from coordlib.errors import ConfigError
from coordlib.system import fork, ownership
from coordlib.wire.keys import generate_secret

FilePath = str | os.PathLike[str]

# Characters of no width, such as a byte order mark or a mark of the writing direction, which come with pasted text.
_INVISIBLE: Final = r"[\xad\u200b-\u200f\u202a-\u202e\u2060-\u2069\ufeff]"

# What turns a path into that of another directory unnoticed, by its description in the error message. Most of these are
# also found in the middle of a path, in case the application has put a directory before or after the setting.
_MISTAKES: Final = {
    "must be a path, but is empty": r"\A\Z",
    "has literal quotes": r"""^["'\u2018\u201c]|"$|/(["']).*\1(/|$)""",  # 'data' or /app/data" or /app/'data'/raft
    "has an unexpanded ~": r"^~|/~(/|$)",  # ~/data or /app/~/data
    "has an unexpanded variable": r"^\$",  # $HOME/data
    "has a comment": r"(^|\s)[#;](?!\d[^/]*/)|[#;]\s[^/]*$",  # but not /srv/disk #2/data or /C# apps/data
    "has a carriage return": r"\r",
    "has a line break": r"\n",
    "has a tab": r"\t",
    "has a trailing space": r"\s$|[^/]\s/",  # of any kind, such as a no-break space
    "has a leading space": r"(^|/)\s",
    "has an invisible character": rf"[\x00-\x1f\x7f]|(^|/){_INVISIBLE}|{_INVISIBLE}(/|$)",
}

# The .gitignore of a `local_dir`. It lists coordlib's own files instead of `*`, in case the directory also contains
# files of the application.
_GITIGNORE: Final = "# Created by coordlib.\n/.gitignore\n/data/\n/endpoint*\n/secret\n"


class CheckedPath(str):
    """A path that was made absolute after `check_data_path`. The directories in front of it may have any names."""

    __slots__ = ()


def check_data_path(directory: FilePath, setting: str, base: str = "") -> None:
    """
    Refuse a directory that is probably not the one that was meant, in which a member would start without its data.

    Such paths come from files that no shell has read, as with `docker run --env-file`. They are not corrected, because
    that would abandon any data that is already stored under the mistaken name.

    Args:
        setting: The name of the setting, for the error message.
        base: The directory against which a relative path is resolved, if that is not the working directory.

    Raises:
        ConfigError: The path has one of the `_MISTAKES`.
    """
    if isinstance(directory, CheckedPath):
        return
    text = os.fsdecode(directory)
    for mistake, pattern in _MISTAKES.items():
        if re.search(pattern, text):
            used = os.path.join(base, text)
            elsewhere = "" if os.path.isabs(used) else ", or under the working directory of an earlier run"
            raise ConfigError(
                f"{setting} {mistake}: {_visible(text)}. Give a plain absolute path. Any data that was stored with "
                f"this setting is in {_visible(os.path.abspath(used))}{elsewhere}. Stop the processes that use it, and "
                "move it to the new path before you start them again. If the new path has data too, move that aside "
                "first, because the two cannot be merged"
            )


def _visible(path: str) -> str:
    """Return `path` for a message, in quotes and with escapes if the reader could not see all of it otherwise."""
    return path if path and path.isprintable() and " " not in path else repr(path)


def prepare_local_dir(directory: str) -> dict[str, Any]:
    """
    Return the settings of a single-member development cluster in `directory`.

    The directory and the cluster's secret are created if they do not exist, and are hidden from Git.
    """
    with fork.importing:
        import tempfile  # only for development

    secret_file = f"{directory}/secret"
    try:
        if not os.path.exists(secret_file):
            ownership.check_directory(directory)
            os.makedirs(directory, 0o700, exist_ok=True)
            with suppress(FileExistsError), open(f"{directory}/.gitignore", "x", encoding="utf-8") as file:
                file.write(_GITIGNORE)
            with tempfile.NamedTemporaryFile(dir=directory, buffering=0) as draft, suppress(FileExistsError):
                draft.write(generate_secret(os.urandom).encode())
                # The link appears with its full content, and fails if another process was first. All processes
                # therefore read the same secret.
                os.link(draft.name, secret_file)
        if not ownership.is_root():  # root may access any user's cluster
            ownership.check_not_planted(secret_file)  # in a place like /tmp, another user may have put it there
    except OSError as exc:
        advice = ownership.chown_advice(exc, directory)
        raise ConfigError(f"cannot write to local_dir {directory}: {exc.strerror or exc}{advice}") from None
    return {
        "cluster": "local",
        "node": "local",
        "members": {"local": f"ipc://{directory}/endpoint"},
        "secret_file": secret_file,
        "data_dir": CheckedPath(f"{directory}/data"),
    }
