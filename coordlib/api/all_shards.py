"""Sending one request to every shard, and merging the replies. `routing.Router` decides when to do so."""

from __future__ import annotations

from functools import partial
from typing import Any

from coordlib import cbor
from coordlib.api.base import Node
from coordlib.errors import CommitTimeout, DefiniteError
from coordlib.machine import commands
from coordlib.operations.request import (
    AllShards,
    Request,
    wake_all,
)
from coordlib.wire.messages import RequestKind

__all__ = ["send_to_all"]


def send_to_all(node: Node, request: Request, to: AllShards) -> None:
    """
    Send a copy of `request` to every shard, and complete it with their merged replies.

    The request completes when all copies have, or as soon as `to.is_final` says that one reply makes the others
    unnecessary. Without such a reply, the request fails if any copy has failed.
    """
    shard_count = node.shard_count
    replies: dict[int, list[Any]] = {}  # by the index of the shard
    ended: list[Request] = []
    # Each shard calls `on_copy_ended` from its own thread, and two of them must not both complete the request. A thread
    # has to pop this entry first, which is atomic, and so succeeds only once.
    right_to_complete = {"request": request}

    def on_copy_ended(index: int, copy: Request) -> None:
        if copy.error is None:
            replies[index] = commands.decode_reply(copy.reply or b"")
        ended.append(copy)
        is_final = copy.error is None and to.is_final is not None and to.is_final(replies[index])
        is_ready = is_final or len(ended) == shard_count
        if not is_ready:
            return
        if right_to_complete.pop("request", None) is None:
            return  # another thread completes the request
        error = next((other.error for other in ended if other.error is not None), None)
        if is_final or error is None:
            # Copy the dict, because other threads may still be adding replies.
            in_shard_order = [reply for _, reply in sorted(replies.copy().items())]
            request.reply = cbor.encode((0, *to.merge(in_shard_order)))  # the 0 marks a success
        elif request.kind == RequestKind.COMMAND and isinstance(error, DefiniteError):
            # A `DefiniteError` would promise that nothing has happened, but other shards may have applied the command.
            text = f"it may have taken effect in some shards only: {error}"
            request.error = CommitTimeout(text, request_id=0)
        else:
            request.error = error
        wake_all([request])

    for index in range(shard_count):
        copy = type(request)(request.kind, request.body, request.deadline_ms, is_detached=request.is_detached)
        copy.wake = partial(on_copy_ended, index, copy)
        node.shard(index).send(copy)
