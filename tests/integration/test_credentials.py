"""A mistake in the settings reveals no credential to Sentry, in pytest's report, or in the output of the command."""

from __future__ import annotations

import os
import socket
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import sentry_sdk
from sentry_sdk.envelope import Envelope
from sentry_sdk.transport import Transport
from sentry_sdk.utils import event_from_exception
from sqlalchemy import create_engine

import coordlib
from coordlib import AsyncCluster, Cluster, ConfigError, CoordError, databases
from coordlib.cli.app import main
from coordlib.machine.commands import KeyRole
from coordlib.wire.keys import Claims, ClusterKeys, generate_secret

# They are random, because reports also quote the source code.
SECRET = generate_secret(os.urandom)
OLD_SECRET = generate_secret(os.urandom)
PASSWORD = os.urandom(16).hex()
KEYS = ClusterKeys.from_secrets([SECRET], "shop").epochs[0]
CLIENT_KEY = KEYS.make_client_key(Claims("orders", KeyRole.CLIENT))
ETCD_URL = f"etcd://me:{PASSWORD}==@127.0.0.1:1"
DATABASE_URL: Any = f"postgresql://me:{PASSWORD}@db1"
ENDPOINT = "tcp://127.0.0.1:1"


def fill(template: str) -> str:
    """Insert the credentials, which would otherwise be in the ids of the tests and in their own variables."""
    return template.format(secret=SECRET, old=OLD_SECRET, key=CLIENT_KEY, password=PASSWORD, etcd=ETCD_URL)


def assert_no_credentials(text: str) -> None:
    for credential in (SECRET, OLD_SECRET, CLIENT_KEY, PASSWORD, repr(KEYS.curve.server_secret)):
        assert credential[12:32] not in text


class LocalTransport(Transport):
    def __init__(self) -> None:
        super().__init__()
        self.sent = ""

    def capture_envelope(self, envelope: Envelope) -> None:
        self.sent += str(envelope.get_event())


def sentry_report(error: BaseException) -> str:
    """Return what Sentry sends for `error`. Its integrations are left out, because their patches are permanent."""
    transport = LocalTransport()
    options: dict[str, Any] = {"default_integrations": False, "release": "1", "enable_backpressure_handling": False}
    with sentry_sdk.Client("http://key@localhost/1", transport=transport, **options) as client:
        client.capture_event(*event_from_exception(error, client.options))
    assert "'vars'" in transport.sent
    return transport.sent


def assert_fails_safely(mistake: Callable[[], object], match: str, kind: type[Exception] = CoordError) -> None:
    with pytest.raises(kind, match=match) as caught:
        mistake()
    assert_no_credentials(sentry_report(caught.value))
    assert_no_credentials(str(caught.getrepr(funcargs=True, showlocals=True, truncate_locals=False)))
    assert_no_credentials(f"{caught.value.__context__} {caught.value.__context__!r}")


def member(**changes: Any) -> dict[str, Any]:
    return {"cluster": "shop", "node": "a", "members": {"a": ENDPOINT}, "secret": [SECRET, OLD_SECRET]} | changes


@pytest.mark.parametrize(
    ("changes", "match"),
    [
        ({"NODE": "b"}, "not among the members"),
        ({"SESSION_TTL": "10x"}, "'10x'"),
        ({"SESSION_TTL": "{secret}"}, "must look like SECONDS"),
        ({"SECRTE": "{secret}"}, "did you mean COORDLIB_SECRET"),
        ({"SECRET": "'{secret}'"}, "is quoted"),
        ({"SECRET": "{secret}\n{old}"}, "has other text"),
        ({"SECRET": "{key}"}, "is a client key"),
        ({"SECRET": "", "SECRET_FILE": "{key}"}, "or set COORDLIB_SECRET"),
        ({"CLUSTER": "{old}"}, "cluster contains the secret"),
        ({"DATA_DIR": "{secret}"}, "data_dir contains the secret"),
        ({"LOG": "{etcd}?ca=1"}, "the options are"),
        ({"MEMBERS": "{etcd}"}, "a member's name"),
        ({"MODE": "client", "ENDPOINTS": "https://me:{password}@db1"}, r"me:\*\*\*@db1"),
        ({"LOG": "me:{password}@db1"}, "etcds://user:password@host"),
        ({"BIND": "coord1-eu.example.com"}, "coord1-eu.example.com"),
    ],
)
def test_a_mistake_in_the_environment_reveals_nothing(
    changes: dict[str, str], match: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    valid = {"CLUSTER": "shop", "NODE": "a", "MEMBERS": f"a={ENDPOINT}", "SECRET": "{secret},{old}"}
    for name, template in (valid | changes).items():
        monkeypatch.setenv(f"COORDLIB_{name}", fill(template))
    assert_fails_safely(Cluster.from_env, match, ConfigError)
    assert_no_credentials(caplog.text)


@pytest.mark.parametrize("text", ["secret = {secret}", "secret = '{secret}' # é", "log = '{etcd}'\nnoed = 'a'"])
def test_a_mistake_in_a_file_reveals_nothing(text: str, tmp_path: Path) -> None:
    path = tmp_path / "shop.toml"
    path.write_text(fill(text), encoding="latin-1")
    assert_fails_safely(lambda: AsyncCluster.from_file(path), "shop.toml")


@pytest.mark.parametrize(
    ("mistake", "match"),
    [
        (lambda: Cluster(**member(log=ETCD_URL, bootstrap=True)), "neither data_dir nor bootstrap"),
        (lambda: AsyncCluster(**member(transport=SECRET)), "transport"),
        (lambda: Cluster.from_file(SECRET), "cannot read"),
        (lambda: coordlib.connect(ENDPOINT, cluster="other", secret=CLIENT_KEY), "is for the cluster"),
        (lambda: coordlib.connect_async(CLIENT_KEY, cluster="shop", secret=SECRET), "must look like"),
        (lambda: Cluster(**member()).asgi(token=f"{PASSWORD} "), "HTTP token"),
        (lambda: databases.PostgreSQL("orders", f"password=a {PASSWORD}"), "malformed"),
        (lambda: databases.PostgreSQL(f"password={PASSWORD}", "orders"), "password="),
        (lambda: databases.PostgreSQL(DATABASE_URL), "Pass a name"),
        (lambda: databases.MySQL(f"mysql://me:{PASSWORD}@db1"), "Pass a name"),
        (lambda: databases.SQLite(f"password='with a {PASSWORD}'", "shop.db"), "Pass a name"),
        (lambda: Cluster(**member()).resource(DATABASE_URL), "a str is not a resource"),
        (lambda: databases.MySQL("orders", password=PASSWORD, autocommit=True), "autocommit"),
        (
            lambda: databases.SQLAlchemy("a", create_engine("mysql+pymysql://"), finish_via={"password": PASSWORD}),
            "only for PostgreSQL",
        ),
    ],
)
def test_a_mistake_in_an_argument_reveals_nothing(mistake: Callable[[], object], match: str) -> None:
    assert_fails_safely(mistake, match)


@pytest.mark.parametrize("changes", [{"sesion_ttl": 10}, {"data_dir": 7}])
def test_a_type_error_reveals_nothing(changes: dict[str, int]) -> None:
    assert_fails_safely(lambda: Cluster(**member(**changes)), "sesion_ttl|not int", TypeError)


def test_a_misspelt_parameter_of_mysql_reveals_nothing() -> None:
    with coordlib.local() as cluster:
        orders = cluster.resource(databases.MySQL("orders", username="me", password=PASSWORD))
        assert_fails_safely(orders.prepared, "username", TypeError)


def test_an_unexpected_error_keeps_its_traceback() -> None:
    with pytest.raises(TypeError) as caught:
        Cluster(**member(data_dir=7))
    assert "in check_data_path" in "".join(traceback.format_exception(caught.value))


def test_the_error_that_the_application_is_handling_keeps_its_variables() -> None:
    def fail(order: int) -> None:
        raise LookupError

    try:
        fail(7)
    except LookupError:
        with pytest.raises(ConfigError) as caught:
            Cluster("shop")
    assert "'order': '7'" in sentry_report(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["thread", "process"])
def test_a_port_in_use_reveals_nothing(isolation: str, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        members = {"a": f"tcp://127.0.0.1:{other.getsockname()[1]}"}
        cluster = Cluster(**member(members=members, data_dir=tmp_path, isolation=isolation))
        assert_fails_safely(cluster.start, "the address is taken")


def test_a_member_process_that_cannot_be_started_reveals_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("executable", "_base_executable", "exec_prefix", "base_exec_prefix"):
        monkeypatch.setattr(sys, name, str(tmp_path))
    assert_fails_safely(Cluster(**member(data_dir=tmp_path / "data")).start, "no Python interpreter")


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("status --secret {secret}", "or set COORDLIB_SECRET"),
        ("locks list --secret={secret}", "or set COORDLIB_SECRET"),
        ("serve --s={secret}", "ambiguous option"),
        ("status --key {key} --password={password}", "unrecognized arguments: --key *** --password=***"),
        ("status --password correct {password}", "unrecognized arguments: --password ***"),
        ("status --log {etcd}", "unrecognized arguments: --log"),
        ("--token {password} status", "invalid choice"),
        ("statsu", "invalid choice: 'statsu'"),
        ("--password correct-horse-battery status", "invalid choice: ***"),
        ("status --timeout {secret}", "neither a number of seconds"),
        ("doctor --config {secret}", "cannot read"),
        ("doctor --database mysql://me:{password}/@db1/shop", "MYSQL_PWD"),
    ],
)
def test_a_mistake_in_a_command_reveals_nothing(
    command: str, expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match=r"1|2"):
        sys.exit(main(fill(command).split()))
    output = "".join(capsys.readouterr())
    assert expected in output
    assert_no_credentials(output)


def test_the_option_for_the_secret_file_can_be_abbreviated(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "secret"
    path.write_text(SECRET)
    assert main(["keys", "client", "orders", "--clu=shop", "--secret", str(path)]) == 0
    assert capsys.readouterr().out.strip() == CLIENT_KEY
