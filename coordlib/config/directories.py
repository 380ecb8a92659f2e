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

# Syntax that a shell would have expanded or removed, by its description in the error message. Quotes and ~ are also
# found in the middle of a path, in case the application has put a directory in front.
_SHELL_SYNTAX: Final = {
    "literal quotes": re.compile(r"""^["']|"$|/(["']).*\1(/|$)"""),  # 'data' or /app/data" or /app/'data'/raft
    "an unexpanded ~": re.compile(r"^~|/~(/|$)"),  # ~/data or /app/~/data
    "an unexpanded variable": re.compile(r"^\$"),  # $HOME/data
}

# The .gitignore of a `local_dir`. It lists coordlib's own files instead of `*`, in case the directory also contains
# files of the application.
_GITIGNORE: Final = "# Created by coordlib.\n/.gitignore\n/data/\n/endpoint*\n/secret\n"


def check_data_path(directory: FilePath, setting: str, base: str = "") -> None:
    """
    Refuse a directory that was written for a shell but has not passed through one, as with `docker run --env-file`.

    Args:
        setting: The name of the setting, for the error message.
        base: The directory against which a relative path is resolved, if that is not the working directory.

    Raises:
        ConfigError: The path has literal quotes, or an unexpanded `~` or variable.
    """
    text = os.fsdecode(directory)
    for mistake, pattern in _SHELL_SYNTAX.items():
        if pattern.search(text.strip()):
            used = os.path.join(base, text)
            elsewhere = "" if os.path.isabs(used) else ", or under the working directory of an earlier run"
            raise ConfigError(
                f"{setting} has {mistake}: {text}. Give a plain absolute path. Any data that was stored with this "
                f"setting is in {os.path.abspath(used)}{elsewhere}. Stop the processes that use it, and move it to the "
                "new path before you start them again"
            )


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
        "data_dir": f"{directory}/data",
    }
