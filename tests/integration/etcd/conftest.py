"""Fixtures that the etcd tests share."""

from tests.support.etcd import secured

__all__ = ["secured"]
