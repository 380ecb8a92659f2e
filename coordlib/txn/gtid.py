"""
The names of transactions (gtid) and branches (bqual), in binary form and in the text forms that databases use.

Both terms come from X/Open XA. After a crash, recovery has only the name of a prepared branch to go on, so the names
say which cluster, transaction and resource the branch belongs to. A *tag* is a short hash that stands for a cluster, a
resource or a node in such a name.

The initiator mints the gtid. It has 16 bytes, big-endian, so gtids sort by age:

======  ====  ==========================================================
offset  size  field
======  ====  ==========================================================
0       6     mint time: estimated transaction time in milliseconds
6       8     session of the initiator
14      2     counter
======  ====  ==========================================================

A transaction gets a gtid only when a database or a service takes part. If it fails without one, it gets a *local id*,
which connects its error with the log and the trace of its process. That is the byte 255 followed by 15 random bytes.

A bqual names one branch within its transaction. It has 9 bytes, and two optional parts that its flags announce:

* `EXECUTION` marks a branch of a callee. Its request may be delivered twice, so each *execution* gets a random number.
* `EVIDENCE` marks data that the resource has appended by the time of its vote, such as PostgreSQL's transaction number.

======  ====  ==========================================================
offset  size  field
======  ====  ==========================================================
0       5     resource tag
5       2     node tag
7       1     number of the branch within transaction and node
8       1     flags
9       8     with `EXECUTION`: number of the callee's execution
17      6     with `EXECUTION`: the deadline, in transaction time
then    1-16  with `EVIDENCE`: helps to tell how the branch ended
======  ====  ==========================================================

The second half of this module converts the names to text and back. XA's *gtrid* is the cluster's tag and the gtid in
base 32. PostgreSQL's *gid* combines the gtrid and the bqual in one string. Wherever an argument is called `cluster`, it
is the result of `cluster_tag`.

Databases store these names, so changing the format would prevent recovery from finding existing prepared branches.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import struct
from collections.abc import Callable
from functools import lru_cache
from typing import Final, NamedTuple

from coordlib.errors import invariant
from coordlib.node.cluster_ids import origin_of

__all__ = [
    "EVIDENCE",
    "EVIDENCE_SIZE_MAX",
    "FORMAT_ID",
    "GTID_SIZE",
    "GTRID_LENGTH",
    "BranchName",
    "GtidMinter",
    "bqual_text",
    "callee_name_in",
    "cluster_tag",
    "cluster_tag_in",
    "evidence_in",
    "gtrid_of",
    "is_local_id",
    "join_gtid",
    "local_id",
    "mint_ms_of",
    "node_tag",
    "parse_bqual",
    "parse_gtrid",
    "parse_postgresql_gid",
    "parse_xa_data",
    "postgresql_gid",
    "resource_tag",
    "session_of",
    "text_of",
    "with_evidence",
]

FORMAT_ID: Final = 0x434F5244
"""The format id in coordlib's XA transaction names, which is "CORD" in ASCII."""

GTID_SIZE: Final = 16
GTRID_LENGTH: Final = 34  # characters in the result of `gtrid_of`
TAG_SIZE: Final = 5  # bytes in the tag of a cluster or a resource
NODE_TAG_SIZE: Final = 2

EVIDENCE: Final = 1
"""The flag for a bqual that ends in extra data, from which the resource can later determine how the branch ended."""
EVIDENCE_SIZE_MAX: Final = 16

EXECUTION: Final = 2
"""
The flag for a bqual that contains the random number of an execution, which the initiator may be unaware of.

If a request runs twice, the initiator receives the vote of only one execution. A branch with this flag therefore
commits only if the transaction's commit record in the log names it.
"""

_COUNTER_MAX = 0xFFFF
_MINT_MAX = (1 << 48) - 1
_LOCAL_PREFIX = b"\xff"  # no real mint time is large enough to begin with this byte
_TAIL = struct.Struct(">QH")  # the session and the counter of a gtid

# The offsets of the fields of a bqual.
_NODE_TAG_AT = 5
_NUMBER_AT = 7
_FLAGS_AT = 8
_HEAD_END = 9
_DEADLINE_AT = 17
_EXECUTION_END = 23


def join_gtid(mint_ms: int, session: int, counter: int) -> bytes:
    """Build a gtid from its fields."""
    return mint_ms.to_bytes(6, "big") + _TAIL.pack(session, counter)


def local_id(random_bytes: Callable[[int], bytes]) -> bytes:
    """Return a new local id, for a transaction that has failed without a gtid."""
    return _LOCAL_PREFIX + random_bytes(GTID_SIZE - 1)


def is_local_id(gtid: bytes) -> bool:
    return gtid.startswith(_LOCAL_PREFIX)


def mint_ms_of(gtid: bytes) -> int:
    """Return when `gtid` was created, in milliseconds of transaction time as estimated by the initiator."""
    return int.from_bytes(gtid[:6], "big")


def session_of(gtid: bytes) -> int:
    """Return the session in which the initiator created `gtid`."""
    return int.from_bytes(gtid[6:14], "big")


def text_of(gtid: bytes) -> str:
    """Format a gtid as 32 hexadecimal digits, the form used in logs and on the command line."""
    return gtid.hex()


class GtidMinter:
    """A generator of global transaction ids (gtids) in increasing order. Not thread-safe."""

    __slots__ = ("_counter", "_mint_ms")

    def __init__(self) -> None:
        self._mint_ms = 0
        self._counter = 0

    def mint(self, now_ms: int, session: int) -> bytes:
        """
        Return a new gtid for `session`.

        The result is unique even if `now_ms`, which is an estimate, moves backwards.
        """
        if now_ms > self._mint_ms:
            self._mint_ms = now_ms
            self._counter = 0
        elif self._counter < _COUNTER_MAX:
            self._counter += 1
        else:
            self._mint_ms += 1  # the counter is used up, so borrow the next millisecond
            self._counter = 0
        invariant(self._mint_ms <= _MINT_MAX, "transaction time %d has more than 48 bits", self._mint_ms)
        return join_gtid(self._mint_ms, session, self._counter)


def _tag(kind: str, name: str, size: int) -> bytes:
    return hashlib.sha256(f"coordlib {kind}\0{name}".encode()).digest()[:size]


@lru_cache
def cluster_tag(uuid: bytes) -> bytes:
    """
    Return the 5-byte tag that distinguishes this cluster's branches from those of other clusters in a shared database.

    Restoring a backup changes the cluster's `uuid` but not its tag, because `origin_of` returns the original id.
    """
    return hashlib.sha256(b"coordlib cluster\0" + origin_of(uuid)).digest()[:TAG_SIZE]


def resource_tag(name: str) -> bytes:
    """Return the 5-byte hash that identifies the resource called `name` in branch names."""
    return _tag("resource", name, TAG_SIZE)


@lru_cache
def node_tag(name: str) -> bytes:
    """Return a 2-byte hash of a node's name, which serves only to distinguish the branches of a single transaction."""
    return _tag("node", name, NODE_TAG_SIZE)


class BranchName(NamedTuple):
    """The fields of a branch qualifier (bqual), which identifies a branch within its transaction."""

    resource_tag: bytes
    node_tag: bytes
    number: int
    evidence: bytes = b""  # appended by `prepare`
    execution: int = 0  # the random number of a callee's execution, or 0 if the branch has none
    deadline_ms: int = 0  # only set together with `execution`

    @property
    def flags(self) -> int:
        return (EXECUTION if self.execution else 0) | (EVIDENCE if self.evidence else 0)

    def pack(self) -> bytes:
        head = self.resource_tag + self.node_tag + bytes((self.number, self.flags))
        if self.execution:
            return head + self.execution.to_bytes(8) + self.deadline_ms.to_bytes(6) + self.evidence
        return head + self.evidence

    @classmethod
    def unpack(cls, bqual: bytes) -> BranchName | None:
        """Parse a bqual. Return None if it is not in coordlib's format."""
        if len(bqual) < _HEAD_END:
            return None
        flags = bqual[_FLAGS_AT]
        evidence_at = _HEAD_END
        execution = 0
        deadline_ms = 0
        if flags & EXECUTION:
            evidence_at = _EXECUTION_END
            execution = int.from_bytes(bqual[_HEAD_END:_DEADLINE_AT])
            deadline_ms = int.from_bytes(bqual[_DEADLINE_AT:_EXECUTION_END])
        name = cls(
            resource_tag=bqual[:_NODE_TAG_AT],
            node_tag=bqual[_NODE_TAG_AT:_NUMBER_AT],
            number=bqual[_NUMBER_AT],
            evidence=bqual[evidence_at:],
            execution=execution,
            deadline_ms=deadline_ms,
        )
        if len(bqual) < evidence_at or len(name.evidence) > EVIDENCE_SIZE_MAX:
            return None  # too short or too long
        if name.flags != flags:
            return None  # a flag is unknown, or does not match the fields that are present
        return name


def with_evidence(bqual: bytes, evidence: bytes) -> bytes:
    """Append `evidence` to a bqual that has none yet. If `evidence` is empty, the bqual is returned unchanged."""
    flags = bqual[_FLAGS_AT]
    invariant(not flags & EVIDENCE, "the bqual %r already has evidence", bqual)
    if evidence:
        flags |= EVIDENCE
    return bqual[:_FLAGS_AT] + bytes([flags]) + bqual[_HEAD_END:] + evidence


def callee_name_in(bqual: bytes) -> BranchName | None:
    """Return the fields of `bqual` if it names the branch of a callee, and None otherwise."""
    name = BranchName.unpack(bqual)
    return name if name is not None and name.execution else None  # only a callee numbers its executions


def evidence_in(bqual: bytes) -> bytes:
    """Return the evidence at the end of `bqual`, which may be empty. Its size shows the kind of database."""
    name = BranchName.unpack(bqual)
    return b"" if name is None else name.evidence


def _to_base32(data: bytes) -> str:
    return base64.b32hexencode(data).decode().rstrip("=")


def _from_base32(text: str) -> bytes | None:
    try:
        data = base64.b32hexdecode(text + "=" * (-len(text) % 8))
    except binascii.Error, ValueError:
        return None
    return data if _to_base32(data) == text else None  # coordlib only writes the canonical encoding


@lru_cache  # all branches of a transaction need the same result, and base 32 is slow in the standard library
def gtrid_of(cluster: bytes, gtid: bytes) -> str:
    """Return the XA global transaction id for `gtid`, as 34 characters from [0-9A-V]."""
    return _to_base32(cluster + gtid)


def bqual_text(bqual: bytes) -> str:
    """Encode `bqual` as an XA branch qualifier of 15 to 63 characters from [0-9A-V]."""
    return _to_base32(bqual)


def parse_gtrid(cluster: bytes, text: str) -> bytes | None:
    """Extract the gtid from an XA global transaction id. Return None if the id does not belong to this cluster."""
    data = _from_base32(text)
    if data is None or len(data) != TAG_SIZE + GTID_SIZE or data[:TAG_SIZE] != cluster:
        return None
    return data[TAG_SIZE:]


def parse_bqual(text: str) -> bytes | None:
    """Decode an XA branch qualifier. Return None if it is not in coordlib's format."""
    data = _from_base32(text)
    return data if data is not None and BranchName.unpack(data) is not None else None


def parse_xa_data(cluster: bytes, data: str) -> tuple[bytes, bytes] | None:
    """
    Parse the column `data` of MariaDB's or MySQL's XA RECOVER into (gtid, bqual).

    The column holds the gtrid followed by the bqual. With the option CONVERT XID, it is in hexadecimal, after "0x".

    Return None if it is not this cluster's.
    """
    if data.startswith("0x"):
        try:
            data = bytes.fromhex(data[2:]).decode("ascii")
        except ValueError:
            return None
    gtid = parse_gtrid(cluster, data[:GTRID_LENGTH])
    bqual = parse_bqual(data[GTRID_LENGTH:])
    return None if gtid is None or bqual is None else (gtid, bqual)


def cluster_tag_in(name: str) -> bytes:
    """Return the cluster tag in a PostgreSQL gid or in the `data` of XA RECOVER, or b"" if there is none."""
    if name.startswith(f"{FORMAT_ID}_"):  # a gid, whose second part is the gtrid in base 64
        try:
            text = base64.b64decode(name.split("_")[1]).decode("ascii")
        except ValueError:
            return b""
    else:  # XA RECOVER's gtrid, followed by the bqual
        text = name
    data = _from_base32(text[:GTRID_LENGTH])
    return b"" if data is None else data[:TAG_SIZE]


def postgresql_gid(cluster: bytes, gtid: bytes, bqual: bytes) -> str:
    """
    Return the name to use for a branch in PostgreSQL's PREPARE TRANSACTION.

    The name is shorter than 200 bytes, and has the same format as psycopg's `Xid` and pgjdbc.
    """
    gtrid = base64.b64encode(gtrid_of(cluster, gtid).encode()).decode()
    qualifier = base64.b64encode(bqual_text(bqual).encode()).decode()
    return f"{FORMAT_ID}_{gtrid}_{qualifier}"


def parse_postgresql_gid(cluster: bytes, gid: str) -> tuple[bytes, bytes] | None:
    """
    Parse the name of a PostgreSQL prepared transaction into (gtid, bqual).

    Return None if it is not this cluster's.
    """
    parts = gid.split("_")
    if len(parts) != 3 or parts[0] != str(FORMAT_ID):
        return None
    try:
        gtrid, qualifier = (base64.b64decode(part, validate=True).decode("ascii") for part in parts[1:])
    except binascii.Error, ValueError:
        return None
    gtid = parse_gtrid(cluster, gtrid)
    bqual = parse_bqual(qualifier)
    # Encoding the result again rejects a name that decodes to the same ids, but is not spelt as coordlib writes it.
    if gtid is None or bqual is None or postgresql_gid(cluster, gtid, bqual) != gid:
        return None
    return gtid, bqual
