"""
The `identity` file of a data directory: which node and cluster the disk belongs to.

The storage reads it at every start, so that a member never runs on another member's data. The file also holds the few
facts that a member keeps outside its log. This module only encodes and decodes a `DiskIdentity`.

The file format is (offset, field, size in bytes)::

    identity = 0  magic     8   "coordid\\n"
               8  version   4   format version of the whole directory, little-endian
              12  size      4   of the body
              16  checksum  4   crc32 of bytes 0..16 and the body
              20  body          a canonical CBOR array

The body has these items, in this order::

    node_id        the member's name
    disk_id        a random id that the directory got when it was first used
    cluster_name
    cluster_uuid   empty until the member is in a cluster
    disks          [[node_id, disk_id], ...] of the initial members, as known when the cluster formed
    backs          before the cluster exists, the name of the one member that this member allows to form it, or ""
    recorded       [[node_id, disk_id], ...] of the initial members whose disks only became known later, from the log
    cut            the [term, index] of the log's last entry before a leader truncated the log, and the same afterwards,
                   so that the shorter log is not mistaken for lost data; [] if there is no such truncation
    member_list    CBOR [version, records, endpoints], as in the message `MemberList`; empty while the members are still
                   the initial ones and the settings name them all
"""

from __future__ import annotations

import struct
from zlib import crc32

from coordlib import cbor
from coordlib.errors import StorageCorrupt
from coordlib.storage.base import CORRUPT_REMEDY, DiskIdentity, LogCut, check_format
from coordlib.storage.files import FileSystem, replace_file

__all__ = ["IDENTITY_NAME", "decode_identity", "read_identity", "write_identity"]

IDENTITY_NAME = "identity"
_SIZE_MAX = 1 << 20  # no more than this is read, so a larger file counts as damaged
_MAGIC = b"coordid\n"
_HEADER = struct.Struct("<8sII")
_CHECKSUM = struct.Struct("<I")
_BODY_OFFSET = _HEADER.size + _CHECKSUM.size


def encode_identity(identity: DiskIdentity) -> bytes:
    fields = (
        identity.node_id,
        identity.disk_id,
        identity.cluster_name,
        identity.cluster_uuid,
        identity.disks,
        identity.backs,
        identity.recorded,
        identity.cut or (),
        identity.member_list,
    )
    body = cbor.encode_canonical(fields)
    header = _HEADER.pack(_MAGIC, identity.format_version, len(body))
    return header + _CHECKSUM.pack(crc32(body, crc32(header))) + body


def decode_identity(data: bytes, path: str) -> DiskIdentity:
    """
    Decode `data`, the content of the identity file at `path`.

    Raises:
        StartError: The file was written by a newer version of coordlib.
        StorageCorrupt: The file is damaged.
    """
    damaged = StorageCorrupt(f"{path} is damaged; {CORRUPT_REMEDY}", path=path)
    if len(data) < _BODY_OFFSET:
        raise damaged
    # Newer disk formats may change the body, but must keep this header and its checksum.
    header = data[: _HEADER.size]
    magic, version, size = _HEADER.unpack(header)
    (checksum,) = _CHECKSUM.unpack_from(data, _HEADER.size)
    body = data[_BODY_OFFSET:]
    if magic != _MAGIC or size != len(body) or checksum != crc32(body, crc32(header)):
        raise damaged
    check_format(path, version)
    try:
        node_id, disk_id, cluster_name, cluster_uuid, disks, backs, recorded, cut, member_list = cbor.decode(body)
        log_cut = None
        if cut:
            (reached_term, reached_index), (end_term, end_index) = cut
            log_cut = LogCut(reached=(reached_term, reached_index), end=(end_term, end_index))
        return DiskIdentity(
            format_version=version,
            node_id=node_id,
            disk_id=disk_id,
            cluster_name=cluster_name,
            cluster_uuid=cluster_uuid,
            disks=tuple((node, disk) for node, disk in disks),
            backs=backs,
            recorded=tuple((node, disk) for node, disk in recorded),
            cut=log_cut,
            member_list=member_list,
        )
    except (cbor.CBORError, ValueError, TypeError) as exc:
        raise damaged from exc


def read_identity(fs: FileSystem, directory: str) -> DiskIdentity:
    path = f"{directory}/{IDENTITY_NAME}"
    file = fs.open(path)
    try:
        return decode_identity(file.pread(_SIZE_MAX, 0), path)
    finally:
        file.close()


def write_identity(fs: FileSystem, directory: str, identity: DiskIdentity) -> None:
    """Replace the identity file in `directory` durably and atomically. Raise OSError if that fails."""
    replace_file(fs, f"{directory}/{IDENTITY_NAME}", encode_identity(identity))
