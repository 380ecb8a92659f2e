"""Check that arguments, command-line options, files and environment variables all follow the `SETTINGS` table."""

from __future__ import annotations

import inspect
import json
import os
import re
from pathlib import Path
from typing import Any

import pytest

import coordlib
from coordlib.cli.app import _parser
from coordlib.cli.settings import client_settings, member_arguments
from coordlib.config.model import ClientSettings, Timing
from coordlib.config.table import CLIENT, MEMBER, SETTINGS, option_of
from coordlib.wire.keys import generate_secret

SECRET, OTHER_SECRET = generate_secret(bytes), generate_secret(lambda size: b"x" * size)
ENDPOINT, OTHER_ENDPOINT = "tcp://127.0.0.1:7400", "tcp://127.0.0.1:7500"
MEMBER_SETTINGS = {name for name, setting in SETTINGS.items() if setting.roles >= MEMBER}
CLIENT_SETTINGS = {name for name, setting in SETTINGS.items() if setting.roles >= CLIENT}


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Replace `os.environ` with a dict that configures a member, and return the dict."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("COORDLIB_")}
    variables.update(
        COORDLIB_CLUSTER="shop", COORDLIB_NODE="a", COORDLIB_MEMBERS=f"a={ENDPOINT}", COORDLIB_SECRET=SECRET
    )
    monkeypatch.setattr(os, "environ", variables)
    return variables


@pytest.fixture
def connect(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return `coordlib.connect`, patched to return the client's settings instead of connecting."""
    monkeypatch.setattr(coordlib.Cluster, "_from_client_settings", lambda settings: settings)
    return coordlib.connect


def test_the_arguments_of_a_member_match_the_settings_table() -> None:
    parameters = inspect.signature(coordlib.Cluster).parameters
    assert MEMBER_SETTINGS - {"secret_file", "local_dir"} == parameters.keys()
    for name in MEMBER_SETTINGS:
        if SETTINGS[name].default is not None:
            assert SETTINGS[name].default == parameters[name].default, name


def test_the_arguments_of_a_client_match_the_settings_table() -> None:
    """Each setting's argument must default to None, because any other default would override the environment."""
    parameters = inspect.signature(coordlib.connect).parameters
    expected = dict.fromkeys(CLIENT_SETTINGS - {"members", "log", "secret_file", "local_dir"}) | {"name": ""}
    assert expected == {name: parameter.default for name, parameter in parameters.items()}


def test_serve_has_an_option_for_every_member_setting_except_the_secret(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        _parser().parse_args(["serve", "--help"])
    options = re.findall(r"^  (--[\w-]+)", capsys.readouterr().out, re.MULTILINE)
    assert MEMBER_SETTINGS - {"secret"} == {name for name in SETTINGS if option_of(name) in options}


@pytest.mark.parametrize(
    ("name", "text", "toml", "value"),
    [
        ("priority", "0", "0", 0),
        ("session_ttl", "2.5", "2.5", 2.5),
        ("election_timeout", "1,2", '"1, 2"', (1.0, 2.0)),
        ("members", f"a={OTHER_ENDPOINT}", f'{{a = "{OTHER_ENDPOINT}"}}', {"a": OTHER_ENDPOINT}),
        ("bootstrap", "true", "true", True),
        ("bootstrap", "TRUE\r", '"True"', True),
        ("reads", "Quorum", '"QUORUM"', "quorum"),
        ("isolation", "Thread ", '"THREAD"', "thread"),
        ("heartbeat", "50ms", '"50 MS"', 0.05),
        ("session_ttl", "1m30s", '"1.5min"', 90),
        ("request_timeout", "10s\r", '"10"', 10),
        ("start_timeout", "1d", '"24 hours"', 86_400),
        ("transaction_timeout", ".5s", '"500ms"', 0.5),
        ("election_timeout", "300ms,1", '["300ms", 1]', (0.3, 1.0)),
        ("members", "a = 127.0.0.1:7500", '{a = "127.0.0.1:7500"}', {"a": OTHER_ENDPOINT}),
        ("bind", "[::]:7400\r", '"TCP://[::]:7400"', "tcp://[::]:7400"),
    ],
)
def test_a_setting_means_the_same_in_each_source(
    name: str, text: str, toml: str, value: object, environment: dict[str, str], tmp_path: Path
) -> None:
    def read(*options: str) -> object:
        return member_arguments(_parser().parse_args(["serve", *options]))[name]

    (tmp_path / "a.toml").write_text(f"{name} = {toml}")
    assert value == read("--config", str(tmp_path / "a.toml"))
    assert value == (read(option_of(name)) if value is True else read(option_of(name), text))
    environment[f"COORDLIB_{name.upper()}"] = text
    assert value == read()


@pytest.mark.parametrize("text", ["s", "10x", "6M", "1,5s", "1m30", "-1s", "10s # note", '"10s"'])
def test_a_malformed_duration_is_refused(text: str, environment: dict[str, str]) -> None:
    environment["COORDLIB_SESSION_TTL"] = text
    with pytest.raises(coordlib.ConfigError, match=f"COORDLIB_SESSION_TTL .*{re.escape(repr(text))}.* 500ms"):
        coordlib.Cluster.from_env()


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("status --timeout", "timeout"),
        ("repair --timeout", "timeout"),
        ("members wait --wait", "wait"),
        ("maps put m k 1 --ttl", "ttl"),
        ("locks run job --timeout", "wait"),
        ("locks run job --kill-after", "kill_after"),
    ],
)
def test_an_option_takes_seconds_or_a_duration(line: str, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    for text in ("120", "2m"):
        assert getattr(_parser().parse_args([*line.split(), text]), name) == 120
    with pytest.raises(SystemExit):
        _parser().parse_args([*line.split(), "soon"])
    assert "a duration like" in capsys.readouterr().err


def test_the_arguments_of_a_member_may_be_written_as_in_a_variable() -> None:
    typed: dict[str, Any] = {"bind": "*:7400", "reads": "Quorum", "isolation": "Thread", "bootstrap": "False"}
    cluster = coordlib.Cluster("shop", node="a", members={"a": "127.0.0.1:7400"}, secret=SECRET, **typed)
    settings = cluster._member_settings
    assert (settings.endpoint, settings.bind) == (ENDPOINT, "tcp://*:7400")
    assert (settings.reads, settings.bootstrap) == ("quorum", False)


def test_an_endpoint_is_the_same_with_and_without_its_scheme(connect: Any) -> None:
    assert connect("127.0.0.1:7400, [::1]:7400").endpoints == (ENDPOINT, "tcp://[::1]:7400")
    assert connect(["db_1.internal:7400"]).endpoints == ("tcp://db_1.internal:7400",)
    with pytest.raises(coordlib.ConfigError, match="have the same endpoint"):
        coordlib.Cluster("shop", node="a", members={"a": ENDPOINT, "b": "127.0.0.1:7400"}, secret=SECRET)


@pytest.mark.parametrize("endpoint", ["host", "::1:7400", "host:70000", "a=host:7400", "http://host:7400", ":7400"])
def test_a_malformed_endpoint_is_refused(endpoint: str) -> None:
    with pytest.raises(coordlib.ConfigError, match="must look like tcp://"):
        coordlib.connect(endpoint)


def test_files_may_have_a_byte_order_mark_and_windows_line_ends(connect: Any, tmp_path: Path) -> None:
    (tmp_path / "secret").write_bytes(f"\ufeff{OTHER_SECRET} # new\r\n\r\n  # old\r\n{SECRET}\r\n".encode())
    (tmp_path / "a.toml").write_bytes('\ufeffmode = "Client"\r\nsecret_file = "secret"\r\n'.encode())
    assert coordlib.Cluster.from_file(tmp_path / "a.toml") == connect(secret=[OTHER_SECRET, SECRET])


def test_an_invisible_character_that_breaks_a_file_is_named(tmp_path: Path) -> None:
    (tmp_path / "a.toml").write_text('cluster =\xa0"shop"', encoding="utf-8")
    with pytest.raises(coordlib.ConfigError, match=r"line 1, column 10.*xa0"):
        coordlib.Cluster.from_file(tmp_path / "a.toml")


def test_a_file_in_another_encoding_is_refused(environment: dict[str, str], tmp_path: Path) -> None:
    path = tmp_path / "a"
    path.write_text("# nothing", encoding="utf-16")
    with pytest.raises(coordlib.ConfigError, match="Save it as UTF-8"):
        coordlib.Cluster.from_file(path)
    with pytest.raises(coordlib.ConfigError, match="Save it as UTF-8"):
        coordlib.Cluster.from_env(environment | {"COORDLIB_SECRET": "", "COORDLIB_SECRET_FILE": str(path)})


@pytest.mark.parametrize(
    ("form", "cause"),
    [
        ('"{}"\r', "is quoted"),
        ("'{}'", "is quoted"),
        ("\u201c{}\u201d", "is quoted"),
        ("{} # production", "has other text"),
        ('"{}" # production', "is quoted"),
        ("COORDLIB_SECRET={}", "has other text"),
    ],
)
def test_a_good_secret_among_other_characters_is_not_called_guessable(form: str, cause: str) -> None:
    with pytest.raises(coordlib.ConfigError, match=cause) as caught:
        coordlib.connect(secret=form.format(SECRET))
    assert SECRET not in str(caught.value)


def test_options_win_over_the_file_and_the_file_over_the_environment(
    environment: dict[str, str], tmp_path: Path
) -> None:
    environment.update(COORDLIB_PRIORITY="1", COORDLIB_SHARDS="1", COORDLIB_ENDPOINTS=ENDPOINT)
    (tmp_path / "secret").write_text(OTHER_SECRET)
    path = tmp_path / "a.toml"
    # Precedence also applies to settings that replace each other, such as `secret` and `secret_file`.
    path.write_text(f'priority = 2\nshards = 2\nsecret_file = "secret"\nmembers.a = "{OTHER_ENDPOINT}"')
    values = member_arguments(_parser().parse_args(["serve", "--config", str(path), "--priority", "3"]))
    assert [values[name] for name in ("priority", "shards", "secret", "node")] == [3, 2, [OTHER_SECRET], "a"]
    client = client_settings(_parser().parse_args(["status", "--config", str(path)]), "")
    assert (client.endpoints, client.secrets) == ((OTHER_ENDPOINT,), (OTHER_SECRET,))


@pytest.mark.parametrize("line", ["secret_file = 0", "data_dir = 5", "members = []", 'bootstrap = "no"'])
def test_a_value_of_the_wrong_type_in_a_file_is_refused(line: str, tmp_path: Path) -> None:
    (tmp_path / "a.toml").write_text(line)
    with pytest.raises(coordlib.ConfigError, match=f"a.toml: {line.split()[0]}"):
        coordlib.Cluster.from_file(tmp_path / "a.toml")


def test_a_client_obeys_the_environment_unless_an_argument_says_otherwise(
    connect: Any, environment: dict[str, str]
) -> None:
    assert Timing(start_timeout_ms=10_000) == connect().timing
    environment.update(
        COORDLIB_TRANSPORT="memory",
        COORDLIB_HEARTBEAT="0.01",
        COORDLIB_ELECTION_TIMEOUT="0.1,0.2",
        COORDLIB_SESSION_TTL="0.5",
        COORDLIB_DRIFT_BOUND="0.05",
        COORDLIB_REQUEST_TIMEOUT="2",
        COORDLIB_START_TIMEOUT="1",
        COORDLIB_TRANSACTION_TIMEOUT="90",
        COORDLIB_SHARDS="only members read this",
    )
    timing = Timing(
        heartbeat_ms=10,
        election_ms_min=100,
        election_ms_max=200,
        session_ttl_ms=500,
        drift_percent=5,
        request_timeout_ms=7000,
        start_timeout_ms=1000,
        transaction_timeout_ms=90_000,
    )
    expected = ClientSettings(
        cluster="other", endpoints=(OTHER_ENDPOINT,), secrets=(OTHER_SECRET,), transport="memory", timing=timing
    )
    assert expected == connect(OTHER_ENDPOINT, cluster="other", secret=OTHER_SECRET, request_timeout=7)


def test_a_local_cluster_takes_its_transaction_timeout_from_the_environment(environment: dict[str, str]) -> None:
    environment["COORDLIB_TRANSACTION_TIMEOUT"] = "600"
    with coordlib.local() as cluster:
        with cluster.transaction() as tx:
            assert tx.remaining() > 60
        with cluster.transaction(timeout=60) as tx:
            assert tx.remaining() <= 60
    with pytest.raises(coordlib.ConfigError, match="transaction_timeout must be between"):
        coordlib.local(transaction_timeout=601)


def test_a_command_connects_like_a_client(connect: Any, environment: dict[str, str]) -> None:
    environment.update(COORDLIB_SESSION_TTL="4", COORDLIB_START_TIMEOUT="600")
    settings = client_settings(_parser().parse_args(["status"]), "me")
    assert connect(name="me", start_timeout=3, request_timeout=3) == settings


@pytest.mark.parametrize("kind", [coordlib.Cluster, coordlib.AsyncCluster])
def test_client_mode_gives_a_client_that_ignores_the_settings_of_members(
    kind: Any, environment: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kind, "_from_client_settings", lambda settings: settings)
    environment.update(COORDLIB_NODE="worker 7", COORDLIB_DATA_DIR="/none", COORDLIB_BIND="x", COORDLIB_SHARDS="y")
    expected = kind.connect()
    given = environment | {"COORDLIB_MODE": "client", "COORDLIB_ENDPOINTS": OTHER_ENDPOINT}
    assert kind.from_env(given).endpoints == (OTHER_ENDPOINT,)
    (tmp_path / "a.toml").write_text('mode = "client"')
    assert kind.from_file(tmp_path / "a.toml") == expected
    environment["COORDLIB_MODE"] = "client"
    assert kind.from_env() == expected


@pytest.mark.parametrize("node", ["", "aa", "worker 7"])
def test_a_missing_or_mistyped_node_is_an_error_that_mentions_client_mode(
    node: str, environment: dict[str, str]
) -> None:
    environment["COORDLIB_NODE"] = node
    with pytest.raises(coordlib.ConfigError, match=r"node.*COORDLIB_MODE=client"):
        coordlib.Cluster.from_env()


def test_a_mistyped_mode_is_refused(environment: dict[str, str]) -> None:
    environment["COORDLIB_MODE"] = "clinet"
    with pytest.raises(coordlib.ConfigError, match="COORDLIB_MODE must look like member or client"):
        coordlib.Cluster.from_env()


def test_a_client_refuses_a_misspelt_variable(environment: dict[str, str]) -> None:
    environment["COORDLIB_SESION_TTL"] = "5"
    with pytest.raises(coordlib.ConfigError, match="did you mean COORDLIB_SESSION_TTL"):
        coordlib.connect(ENDPOINT, cluster="shop", secret=SECRET)


def test_local_dir_cannot_be_combined_with_a_real_cluster(environment: dict[str, str], tmp_path: Path) -> None:
    environment["COORDLIB_LOCAL_DIR"] = str(tmp_path / "new")
    for make in (coordlib.Cluster.from_env, coordlib.connect):
        with pytest.raises(coordlib.ConfigError, match=r"name another one: cluster, .*members"):
            make()
    assert not (tmp_path / "new").exists()


def test_a_secret_and_a_secret_file_cannot_both_be_set(environment: dict[str, str]) -> None:
    environment["COORDLIB_SECRET_FILE"] = "secret"
    with pytest.raises(coordlib.ConfigError, match=r"either secret .* or secret_file"):
        coordlib.Cluster.from_env()


@pytest.mark.parametrize(("name", "reason"), [("missing", "No such file"), ("binary", "can't decode")])
def test_an_unreadable_secret_file_is_reported(
    name: str, reason: str, environment: dict[str, str], tmp_path: Path
) -> None:
    (tmp_path / "binary").write_bytes(b"\xff")
    del environment["COORDLIB_SECRET"]
    environment["COORDLIB_SECRET_FILE"] = str(tmp_path / name)
    with pytest.raises(coordlib.ConfigError, match=f"cannot read secret_file .*{name}: .*{reason}"):
        coordlib.Cluster.from_env()


@pytest.mark.parametrize(
    ("directory", "mistake"),
    [
        *((directory, "quotes") for directory in ('"/data"', "'/data'", '"/data"/a', '/app/"data"', "\u201ca\u201d")),
        *((directory, "~") for directory in ("~", "~/data", "~bob/data", "/app/~/a")),
        ("$HOME/a", "variable"),
        *((directory, "comment") for directory in ("/a  # see /b", "/a\t#b", "/a #2", "/a ; b", "/a# b", "# none")),
        *((directory, "carriage return") for directory in ("/data\r", "/data\r/raft", "\r")),
        *((directory, "trailing space") for directory in ("/data ", "/data\xa0", "/data /raft", "/data/ ", " ")),
        *((directory, "leading space") for directory in (" /data", "/app/\u3000data")),
        *((directory, "invisible") for directory in ("\ufeff/data", "/data\u200b", "/da\x1bta")),
        ("/data\n", "line break"),
        ("/data\t", "tab"),
    ],
)
def test_a_directory_with_stray_characters_is_refused_with_the_location_of_its_data(
    directory: str, mistake: str, environment: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refused(base: Path = tmp_path) -> Any:
        place = repr(str(base / directory))[1:-1]  # with escapes
        return pytest.raises(coordlib.ConfigError, match=f"has [^:]*{mistake}.* is in '?{re.escape(place)}")

    monkeypatch.chdir(tmp_path)
    with refused():
        coordlib.Cluster("shop", node="a", members={"a": ENDPOINT}, secret=SECRET, data_dir=Path(directory))
    with refused():
        coordlib.Cluster.from_env(environment | {"COORDLIB_DATA_DIR": directory})
    with refused():
        coordlib.Cluster.from_env({"COORDLIB_LOCAL_DIR": directory})
    with refused():
        member_arguments(_parser("serve").parse_args(["serve", f"--data-dir={directory}"]))
    with refused():
        coordlib.connect().participant("stock", directory=directory)
    assert os.listdir() == []

    file = tmp_path / "etc" / "coordlib.toml"
    file.parent.mkdir()
    file.write_text(f"data_dir = {json.dumps(directory)}")
    with refused(file.parent):
        coordlib.Cluster.from_file(file)


@pytest.mark.parametrize("name", ["data_dir", "local_dir"])
def test_an_empty_directory_is_refused_unless_it_is_a_variable(
    name: str, environment: dict[str, str], tmp_path: Path
) -> None:
    (tmp_path / "a.toml").write_text(f'{name} = ""')
    with pytest.raises(
        coordlib.ConfigError, match=f"{name} must be a path, but is empty.* is in {re.escape(str(tmp_path))}"
    ):
        coordlib.Cluster.from_file(tmp_path / "a.toml")
    with pytest.raises(coordlib.ConfigError, match="is empty"):
        member_arguments(_parser("serve").parse_args(["serve", option_of(name), ""]))
    environment[f"COORDLIB_{name.upper()}"] = ""
    assert coordlib.Cluster.from_env()._member_settings.data_dir is None


def test_a_relative_directory_may_be_below_a_directory_of_any_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project = tmp_path / "team #ops "
    project.mkdir()
    monkeypatch.chdir(project)
    Path("a.toml").write_text('data_dir = "data"')
    assert coordlib.Cluster.from_file("a.toml")._member_settings.data_dir == f"{project}/data"
    assert coordlib.Cluster.from_env({"COORDLIB_LOCAL_DIR": "a"})._member_settings.data_dir == f"{project}/a/data"


@pytest.mark.parametrize(
    "directory",
    [
        "/home/o'brien/data",
        "/srv/users'",
        "/srv/1.0~rc1/~old",
        "/srv/my data$",
        "/srv/c#",
        "/disk #2/a",
        "/C# apps/a",
        "/a\u3000b",
    ],
)
def test_a_directory_may_have_punctuation_in_its_name(
    directory: str, environment: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    coordlib.Cluster.from_env(environment | {"COORDLIB_DATA_DIR": directory})
    assert caplog.messages == []


def test_a_relative_data_directory_in_the_environment_logs_one_warning_if_it_is_used(
    environment: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)
    environment["COORDLIB_DATA_DIR"] = "data"
    Path("coordlib.toml").write_text('data_dir = "data"')
    coordlib.Cluster.from_file("coordlib.toml")
    coordlib.connect()
    assert caplog.messages == []

    coordlib.Cluster.from_env()
    coordlib.Cluster.from_env()
    (warning,) = caplog.messages
    assert str(tmp_path / "data") in warning
