"""
The URL in the `log` setting, which says where in etcd a cluster keeps its log, and how to connect.

For example: `etcds://user:password@10.0.0.1:2379,10.0.0.2:2379/path?ca_file=ca.pem`.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from urllib.parse import unquote

from coordlib.errors import ConfigError

__all__ = ["EtcdAddress"]

# HOST[:PORT], where an IPv6 address is in brackets.
_SERVER = r"(\[[0-9A-Fa-f:.]+\]|[\w.-]+)(?::(\d{1,5}))?"
# etcd[s]://[USER[:PASSWORD]@]SERVER,...[/PATH][?OPTIONS]
_ETCD_URL = (
    r"etcd(?P<tls>s?)://((?P<user>[^:@/?]+)(:(?P<password>[^@/?]*))?@)?"
    rf"(?P<servers>{_SERVER}(, ?{_SERVER})*)"
    r"""(?P<path>/[^@?:,#;"'\s]*)?(\?(?P<options>[^@]*))?"""
)
# The options of an etcd URL. Each is also a field of `EtcdAddress`.
_ETCD_FILES = ("ca_file", "cert_file", "key_file", "password_file")


@dataclass(frozen=True, slots=True, kw_only=True)
class EtcdAddress:
    """The parsed form of the etcd URL in the `log` setting. Its `str` and `repr` omit the password."""

    servers: tuple[tuple[str, int], ...]  # (host, port)
    prefix: bytes
    """The prefix of all keys. It consists of the URL's path (by default /coordlib), the cluster name and a slash."""
    has_tls: bool = False
    user: str = ""
    password: str = field(default="", repr=False)
    password_file: str = field(default="", repr=False)  # it may be the password, by mistake
    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""

    @classmethod
    def parse(cls, url: object, cluster: str) -> EtcdAddress:
        """
        Parse an etcd URL for the cluster named `cluster`.

        Raises:
            ConfigError: The URL is malformed. The message does not quote it, because it may contain a password.
        """
        match = re.fullmatch(_ETCD_URL, url.strip()) if isinstance(url, str) else None
        if match is None:
            raise ConfigError(
                "log must look like etcd://10.0.0.1:2379,10.0.0.2:2379 or "
                "etcds://user:password@host/path?ca_file=ca.pem, without quotes or a comment. "
                "In a password, write @ / ? % as %40 %2F %3F %25. If your data is under a path with # ; \" or ', write "
                "those as %23 %3B %22 %27"
            )
        servers = _parse_etcd_servers(match["servers"])
        files = _parse_etcd_files(match["options"] or "")
        user = unquote(match["user"] or "")
        password = unquote(match["password"] or "")
        has_certificates = any(name != "password_file" for name in files)
        if has_certificates and not match["tls"]:
            raise ConfigError("log names certificates, but etcd:// has no TLS: write etcds://")
        if "key_file" in files and "cert_file" not in files:
            raise ConfigError("log has a key_file: give its cert_file, too")
        # A user needs exactly one source of its password, and without a user there must be none.
        password_count = [bool(password), "password_file" in files].count(True)
        expected_count = 1 if user else 0
        if password_count != expected_count:
            raise ConfigError("log: give a user together with either a password or a password_file")
        path = unquote(match["path"] or "").rstrip("/") or "/coordlib"
        return cls(
            servers=servers,
            prefix=f"{path}/{cluster}/".encode(),
            has_tls=bool(match["tls"]),
            user=user,
            password=password,
            **files,
        )

    @property
    def names(self) -> list[str]:
        """The addresses of the etcd servers, as "host:port" strings."""
        return [f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in self.servers]

    def __str__(self) -> str:
        scheme = "etcds" if self.has_tls else "etcd"
        path = self.prefix.decode().rsplit("/", 2)[0]  # without the final "/<cluster>/"
        return f"{scheme}://{','.join(self.names)}{path}"


def _parse_etcd_servers(text: str) -> tuple[tuple[str, int], ...]:
    """Return the host and port of each server in an etcd URL. The port defaults to 2379, as in etcd."""
    servers = [(host.strip("[]"), int(port or 2379)) for host, port in re.findall(_SERVER, text)]
    if not all(0 < port < 65536 for _host, port in servers):
        raise ConfigError("log: a port must be between 1 and 65535")
    return tuple(servers)


def _parse_etcd_files(options: str) -> dict[str, str]:
    """Parse the options of an etcd URL, such as "ca_file=ca.pem&cert_file=cert.pem". All of them name files."""
    files = {}
    for option in options.split("&"):
        if not option:
            continue
        name, _, path = option.partition("=")
        if name not in _ETCD_FILES or not path:
            raise ConfigError(f"log: the options are {', '.join(_ETCD_FILES)}, and each needs a path")
        files[name] = unquote(path)
    return files
