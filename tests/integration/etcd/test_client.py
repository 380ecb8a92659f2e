"""Tests of the etcd client against real etcd servers."""

from __future__ import annotations

import logging
import re
import socket
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest

from coordlib.config.etcd import EtcdAddress
from coordlib.errors import ConfigError, StartError
from coordlib.node.etcd_log.client import EtcdClient
from coordlib.node.etcd_log.requests import (
    Compare,
    DeleteOp,
    EtcdReply,
    EtcdRequest,
    Failed,
    GetOp,
    GrantLease,
    Item,
    PutOp,
    RenewLease,
    RevokeLease,
    Txn,
    WatchRange,
    WatchReply,
)
from coordlib.testing.etcd import EtcdCluster
from tests.support.etcd import PASSWORD, Secured, etcdctl, servers
from tests.support.programs import pause

PUT = Txn((), (PutOp(b"k", b"v"),))


def client_of(url: str, cluster: str = "shop") -> closing[EtcdClient]:
    return closing(EtcdClient(EtcdAddress.parse(url, cluster)))


def replies(client: EtcdClient, request: EtcdRequest) -> Iterator[EtcdReply]:
    queue: SimpleQueue[EtcdReply] = SimpleQueue()
    client.send(request, queue.put)
    return iter(lambda: queue.get(timeout=30), None)


def test_an_address_hides_its_password() -> None:
    address = EtcdAddress.parse(f"etcds://me:{PASSWORD}%40@a,[::1]:7/teams/x/?ca_file=/ca.pem", "shop")
    assert (address.servers, address.prefix) == ((("a", 2379), ("::1", 7)), b"/teams/x/shop/")
    assert (address.user, address.password, address.ca_file) == ("me", f"{PASSWORD}@", "/ca.pem")
    assert str(address) == "etcds://a:2379,[::1]:7/teams/x"
    assert PASSWORD not in repr(address)


@pytest.mark.parametrize(
    "url",
    [
        "http://me:{}@a",
        "etcd://me:1/{}@a",
        "etcd://me:{}",
        "etcd://{}@a",
        "etcd://a?password={}",
        "etcd://me:{}@a?password_file=x",
        "etcd://a?ca_file=x",
        "etcds://a?key_file=x",
        "etcd://a:70000",
        "etcd://a,etcd://b",
    ],
)
def test_an_invalid_address_is_refused_without_revealing_its_password(url: str) -> None:
    with pytest.raises(ConfigError) as caught:
        EtcdAddress.parse(url.format(PASSWORD), "shop")
    assert PASSWORD not in str(caught.value)


@pytest.mark.slow
def test_each_request_has_the_effect_that_its_docstring_states(etcd_url: str) -> None:
    with client_of(etcd_url.replace("//", "//me:not-needed@127.0.0.1:1,")) as client:
        lease = client.ask(GrantLease(60))
        create = Txn((Compare(b"a", b""),), (PutOp(b"a", b"1", lease.lease), PutOp(b"b", b"2"), PutOp(b"c", b"3")))
        revision = client.ask(create).revision
        assert client.ask(create) == (revision, False, ())
        changes = replies(client, WatchRange(b"a", b"b", revision))
        assert next(changes) == WatchReply((Item(b"a", b"1"),))
        found = client.ask(
            Txn((Compare(b"b", b"2"),), (GetOp(b"a", b"z", 1), DeleteOp(b"b"), GetOp(b"b"), GetOp(b"c")))
        )
        assert found.items == ((b"a", b"1"), (b"c", b"3"))
        assert client.ask(RenewLease(lease.lease)) == lease
        for kind in (RevokeLease, RevokeLease, RenewLease):
            assert client.ask(kind(lease.lease)) == (lease.lease, 0)
        assert next(changes) == WatchReply((Item(b"a", b""),))
        with pytest.raises(StartError, match="lease not found"):
            client.ask(create)


@pytest.mark.slow
def test_a_watch_on_a_silent_server_ends_and_requests_go_to_another(etcd: EtcdCluster, etcd_url: str) -> None:
    with client_of(etcd_url) as client:
        client.refresh()
        changes = replies(client, WatchRange(b"a", b"z", client.ask(PUT).revision))
        assert isinstance(next(changes), WatchReply)
        leader = etcd.leader()
        pause(leader.pid)
        try:
            assert isinstance(next(changes), Failed)
            assert "problem" in client.status()["servers"][leader.address]
            assert client.ask(PUT).is_done
        finally:
            leader.kill()
            etcd.start()


@pytest.mark.slow
def test_a_watch_from_a_compacted_revision_fails_and_a_later_one_works() -> None:
    with servers(count=1) as etcd, client_of(etcd.url) as client:
        old, new = client.ask(PUT).revision, client.ask(PUT).revision
        etcdctl(etcd, f"compact {new}")
        reply = next(replies(client, WatchRange(b"a", b"z", old)))
        assert isinstance(reply, Failed)
        assert "compacted" in str(reply)
        assert next(replies(client, WatchRange(b"a", b"z", new))) == WatchReply((Item(b"k", b"v"),))


@pytest.mark.slow
def test_servers_of_two_clusters_are_noticed(etcd: EtcdCluster) -> None:
    with servers(count=1) as other, client_of(f"{etcd.url},{other.servers[0].address}") as client:
        client.refresh()
        assert "another etcd cluster" in client.status()["servers"][other.servers[0].address]["problem"]


@pytest.mark.slow
def test_a_token_is_renewed_and_never_logged(secured: Secured, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    with client_of(secured.url) as client:
        client.ask(PUT)
        secured.etcdctl("user passwd me --interactive=false", PASSWORD)  # invalidates the user's tokens
        revision = client.ask(PUT).revision
        secured.etcdctl("user passwd me --interactive=false", PASSWORD)
        assert isinstance(next(replies(client, WatchRange(b"a", b"z", revision))), WatchReply)
    assert PASSWORD not in caplog.text
    assert "token" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pattern", "replacement", "advice", "is_final"),
    [
        ("me:", "me:wrong-", "refuses the user or the password", True),
        ("me:.*@", "", "Check the user", True),
        ("me:.*@(.*)", r"me@\1&password_file=/missing", "cannot read password_file /missing", True),
        ("me:(.*)@(.*)", r"me@\2&password_file=\1", "cannot read password_file", True),
        (r"\?", "/other?", "--prefix readwrite /other/shop/", True),
        ("ca_file=[^&]*", "", "certificate is not trusted", True),
        ("127.0.0.1", "localhost", "certificate is not trusted", True),
        ("cert_file=", "cert_file=/missing", "cannot use cert_file", True),
        ("&cert_file=.*", "", "accept cert_file?", False),
        (r"etcds(.*)\?.*", r"etcd\1", "write etcds://", False),
        (r":\d+\?", ":1?", "is it running?", False),
    ],
)
def test_the_error_names_the_wrong_setting(
    secured: Secured, pattern: str, replacement: str, advice: str, is_final: bool
) -> None:
    with client_of(re.sub(pattern, replacement, secured.url)) as client:
        failure = next(replies(client, PUT))
    assert isinstance(failure, Failed)
    assert advice in failure.reason
    assert PASSWORD not in failure.reason
    assert failure.is_final == is_final


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_password_file_must_be_utf_8(secured: Secured, tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "password"
    path.write_text(f"{PASSWORD}\r\n", encoding)
    with client_of(re.sub("me:.*@", "me@", secured.url) + f"&password_file={path}") as client:
        reply = next(replies(client, PUT))
    if encoding == "utf-16":
        assert isinstance(reply, Failed) and reply.is_final
        assert f"password_file {path}: it is not valid UTF-8" in reply.reason
    else:
        assert not isinstance(reply, Failed)


@pytest.mark.slow
def test_a_late_dns_answer_is_used_for_the_next_request(etcd: EtcdCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    answers, look_up = threading.Semaphore(0), socket.getaddrinfo

    def look_up_late(*arguments: Any, **options: Any) -> Any:
        answers.acquire(timeout=10)
        return look_up(*arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", look_up_late)
    with client_of(f"etcd://{etcd.servers[0].address}/late".replace("127.0.0.1", "localhost")) as client:
        with pytest.raises(StartError, match="in time"):
            client.ask(PUT)
        answers.release()
        assert client.ask(PUT).is_done
