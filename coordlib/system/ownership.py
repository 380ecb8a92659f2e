"""
File ownership checks that stop the users of a host from interfering with each other.

coordlib runs them before it uses a path for data, secrets or backups. They guard against two problems:

* Root can write anywhere, so a command that root runs in a service's directory could leave files that the service
  cannot access.
* In a world-writable directory such as /tmp, another user can *plant* a path: create it first, and so control its
  content, or make it a link to somewhere else.

On Windows these checks do nothing.
"""

from __future__ import annotations

import errno
import os
import shlex
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from coordlib.system.users import HAS_USER_IDS, describe_user

__all__ = [
    "ROOT",
    "check_directory",
    "check_links",
    "check_not_planted",
    "chown_advice",
    "chown_command",
    "is_private",
    "is_root",
    "nearest_directory",
    "private_directory",
]

ROOT: Final = 0  # root's user id


def is_root() -> bool:
    return HAS_USER_IDS and os.geteuid() == ROOT


def chown_command(path: str, uid: int) -> str:
    """Return a shell command, quoted for a message, that makes user `uid` the owner of `path` and its contents."""
    return f"`chown -R {describe_user(uid)} {shlex.quote(path)}`"


def chown_advice(error: OSError, directory: str) -> str:
    """
    Return a hint to run `chown` if `error` was caused by a file that another user owns, or "" otherwise.

    The hint is meant to be appended to an error message.
    """
    if error.errno != errno.EACCES or not HAS_USER_IDS:
        return ""
    # Find the file that was refused, or, if it could not be created, its nearest ancestor that exists.
    path = os.path.abspath(error.filename or directory)
    while not os.path.lexists(path):
        path = os.path.dirname(path)
    owner = os.lstat(path).st_uid
    user = os.geteuid()
    if owner == user:
        return ""
    # `path` may be an ancestor such as /var/lib, whose owner must not change. So the advice is always about
    # `directory`, which may have to be created first.
    create = "" if os.path.lexists(directory) else f"`mkdir -p {shlex.quote(directory)}` and "
    return f". {path} belongs to the user {describe_user(owner)}: as root, run {create}{chown_command(directory, user)}"


def nearest_directory(path: str) -> str:
    """Return `path` if it is a directory, and otherwise its nearest ancestor that is one."""
    path = os.path.abspath(path)
    while not os.path.isdir(path):
        path = os.path.dirname(path)
    return path


def check_directory(path: str) -> None:
    """
    Check that this process can safely create private files in the directory `path`, which need not exist yet.

    Raises:
        PermissionError: Another user may have planted the directory, or this process is root and another user owns it.
    """
    existing = nearest_directory(path)
    status = os.stat(existing)
    is_world_writable = status.st_mode & stat.S_IWOTH
    # The owner of a world-writable directory is only one of its users, so that case is left to `check_not_planted`.
    if is_root() and status.st_uid != ROOT and not is_world_writable:
        remedy = chown_command(path, ROOT) if os.path.isdir(path) else f"`mkdir -p {shlex.quote(path)}`"
        raise PermissionError(
            errno.EPERM,
            f"{existing} belongs to the user {describe_user(status.st_uid)}, who could not use files that root creates "
            "there. Run this as that user. Only if the service itself runs as root, "
            f"choose another path or run {remedy} first",
        )
    check_not_planted(path)


def check_not_planted(path: str) -> None:
    """Raise `PermissionError` if a component of `path` is in a world-writable directory and owned by another user."""
    for part, status in _foreign_parts(path):
        if part.parent.stat().st_mode & stat.S_IWOTH:
            raise PermissionError(
                errno.EPERM,
                f"{part} belongs to the user {describe_user(status.st_uid)}, and any user could have put it there. "
                f"Choose another path, or if you trust its content, run {chown_command(str(part), os.geteuid())}",
            )


def check_links(path: str) -> None:
    """Raise `PermissionError` if a component of `path` is a symbolic link that another user owns."""
    for part, status in _foreign_parts(path):
        if stat.S_ISLNK(status.st_mode):
            raise PermissionError(
                errno.EPERM,
                f"{part} is a symbolic link of the user {describe_user(status.st_uid)}, who could point it at any "
                "file. Give the real path",
            )


def _foreign_parts(path: str, links_left: int = 8) -> Iterator[tuple[Path, os.stat_result]]:
    """
    Yield the existing components of `path` and of its link targets that are owned by neither this user nor root.

    The components of /a/b are /, /a and /a/b. `links_left` limits how deeply links are followed, as they may form a
    cycle.
    """
    if not HAS_USER_IDS:
        return
    whole = Path(path).absolute()
    # The owner of / also counts as root, because inside a user namespace, the files of the host's root have another id.
    trusted = {os.geteuid(), ROOT, os.stat("/").st_uid}
    for part in (*reversed(whole.parents), whole):
        try:
            status = part.lstat()
        except OSError:
            return
        if status.st_uid not in trusted:
            yield part, status
        if stat.S_ISLNK(status.st_mode) and links_left:
            yield from _foreign_parts(str(part.parent / part.readlink()), links_left - 1)


def private_directory(stem: str, *, create: bool) -> str:
    """
    Return the path of a directory that only the current user can access.

    The path is `stem`. If another user has taken that name, it is `stem-1`, `stem-2` and so on. An existing directory
    is preferred, so that this user's processes agree even after an earlier name has become free.

    Args:
        create: Create the directory now, before another user can. Errors are ignored here, and surface when it is used.
    """
    parent, name = os.path.split(stem)
    with suppress(OSError):
        candidates = sorted(f"{parent}/{entry}" for entry in os.listdir(parent) if entry.startswith(name))
        for existing in candidates:
            if is_private(existing):
                return existing
    path = stem
    number = 0
    while True:
        if create:
            with suppress(OSError):
                os.mkdir(path, 0o700)
        if is_private(path) or not os.path.lexists(path):
            return path
        number += 1
        path = f"{stem}-{number}"


def is_private(path: str) -> bool:
    """Return True if `path` is a directory, rather than a link to one, and only this user can access it."""
    try:
        status = os.lstat(path)
    except OSError:
        return False
    is_open_to_others = status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and not is_open_to_others
