"""Checks that a member's `data_dir` does not belong to another user."""

from __future__ import annotations

import contextlib
import os

from coordlib import system
from coordlib.storage.identity import IDENTITY_NAME
from coordlib.system import ownership

__all__ = ["owner_problem"]


def owner_problem(data_dir: str) -> str:
    """Return the reason why the current user must not create files in `data_dir`, or "" if there is none."""
    owners = _owners(data_dir)
    if other_users := owners - {os.geteuid()}:
        owner = next(iter(other_users))
        return (
            f"{data_dir} belongs to the user {system.describe_user(owner)}, so only that user can run or change its "
            f"member. Run this as that user. If the service runs as {system.describe_user(os.geteuid())}, run "
            f"{ownership.chown_command(data_dir, os.geteuid())}"
        )
    try:
        # Check that no other user could have planted the directory. One that has no member yet is checked more
        # strictly.
        if owners:
            ownership.check_not_planted(data_dir)
        else:
            ownership.check_directory(data_dir)
    except PermissionError as error:
        return str(error.strerror)
    return ""


def _owners(data_dir: str) -> set[int]:
    """
    Return the ids of the users that own `data_dir` and its shards.

    A directory without an identity file has no owner yet.
    """
    shards = []
    with contextlib.suppress(OSError):
        shards = [f"{data_dir}/{name}" for name in os.listdir(data_dir) if name.startswith("shard-")]
    owners = set()
    for directory in (data_dir, *shards):
        with contextlib.suppress(OSError):
            try:
                owners.add(os.stat(f"{directory}/{IDENTITY_NAME}").st_uid)
            except PermissionError:  # this user cannot look inside, so go by the owner of the directory
                owners.add(os.stat(directory).st_uid)
    return owners
