"""Real etcd servers for tests."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator

import pytest
import trustme

from coordlib.testing.etcd import EtcdCluster
from tests.support.platforms import install_command

PASSWORD = "open-sesame"


def require_etcd() -> None:
    """Skip the test if etcd is not installed, or fail it if REQUIRE_ETCD=1."""
    if not (shutil.which("etcd") and shutil.which("etcdctl")):
        skip_or_fail = pytest.fail if os.environ.get("REQUIRE_ETCD") == "1" else pytest.skip
        skip_or_fail("etcd is not installed: " + install_command(apt="etcd-server etcd-client", brew="etcd"))


def servers(*options: str, count: int = 3) -> EtcdCluster:
    """Return an unstarted cluster of `count` etcd servers, which are given `options` on their command line."""
    require_etcd()
    if count == 1:
        options += ("--heartbeat-interval=10", "--election-timeout=100")  # for a faster start
    return EtcdCluster(*options, count=count)


def etcdctl(etcd: EtcdCluster, command: str, stdin: str = "") -> str:
    """Run an etcdctl command against the first server, and return its output."""
    arguments = ["etcdctl", f"--endpoints={etcd.servers[0].address}", *command.split()]
    return subprocess.check_output(arguments, input=stdin, text=True, timeout=30)


class Secured:
    """
    An etcd server that requires TLS, a client certificate and a password.

    `url` contains the credentials of a user who may only access keys under `/coordlib/shop/`.
    """

    def __init__(self, etcd: EtcdCluster, files: str) -> None:
        self.etcd, self._files = etcd, files
        options = f"ca_file={files}/ca&cert_file={files}/pem&key_file={files}/pem"
        self.url = f"etcds://me:{PASSWORD}@{etcd.servers[0].address}?{options}"
        self.etcdctl("user add root:root")
        self.etcdctl(f"user add me:{PASSWORD}")
        self.etcdctl("role add shop")
        self.etcdctl("role grant-permission shop --prefix readwrite /coordlib/shop/")
        self.etcdctl("user grant-role me shop")
        self.etcdctl("auth enable")

    def etcdctl(self, command: str, stdin: str = "") -> str:
        files = self._files
        return etcdctl(
            self.etcd, f"--user=root:root --cacert={files}/ca --cert={files}/pem --key={files}/pem {command}", stdin
        )


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    files, authority = tmp_path_factory.mktemp("tls"), trustme.CA()
    authority.cert_pem.write_to_path(files / "ca")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(files / "pem")
    options = (
        f"--cert-file={files}/pem --key-file={files}/pem --trusted-ca-file={files}/ca "
        "--client-cert-auth --bcrypt-cost=4"
    )
    with servers(*options.split(), count=1) as etcd:
        yield Secured(etcd, str(files))
