"""On-disk format of a checkpoint, with a streaming encoder and verifier. No I/O.

A file consists of a header, the command of the entry at the checkpoint's index, the ledger's
sections (opaque here; see ``crowd.ledger``), and a SHA-256 of all of these. Each part also has a
CRC-32C, so that corruption can be located. All integers are little-endian. See
``docs/internals/checkpoint-format.md`` for diagrams.
"""

from __future__ import annotations

import hashlib
import struct
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from google_crc32c import extend as crc32c

from crowd.model.errors import CorruptDataError, UnsupportedFormatError

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator, Sequence

MAGIC: Final = b"\x89crowdC\n"
"""File signature. It is not valid text, so it reveals a copy that altered line endings."""
FORMAT: Final = 1
CLUSTER_BYTES: Final = 64
"""Size of the zero-padded cluster name, a DNS label of at most 63 bytes."""

# magic, format, sections, index, term, last position, log time, size, cluster
_HEADER: Final = struct.Struct(f"<8sIIQQQQQ{CLUSTER_BYTES}s")
_CRC: Final = struct.Struct("<I")
_LENGTH: Final = struct.Struct("<Q")
HEADER_BYTES: Final = _HEADER.size + _CRC.size
SECTION_OVERHEAD_BYTES: Final = _LENGTH.size + _CRC.size
DIGEST_BYTES: Final = 32
SIZE_BYTES_MIN: Final = HEADER_BYTES + SECTION_OVERHEAD_BYTES + DIGEST_BYTES
"""Size of a checkpoint with an empty command and no sections."""

type _IncrementalParser[T] = Generator[int, bytes, T]
"""A generator that yields how many bytes it needs next, and is sent at most that many."""


class LastIncludedEntry(msgspec.Struct, frozen=True, gc=False):
    """The last log entry that a snapshot includes, and the newest message and log time by then."""

    index: int
    term: int
    last_position: int
    log_time_us: int


class Checkpoint(LastIncludedEntry, frozen=True, gc=False):
    """Metadata of a checkpoint: a snapshot file of the replicated state as of log entry `index`.

    ``size_bytes`` is the file's length. ``digest`` is the SHA-256 at the end of the file, and
    identifies the checkpoint. ``installed`` is False for a checkpoint that was received and
    verified but is not yet in use.
    """

    size_bytes: int
    digest: bytes
    installed: bool = True


class CheckpointHeader(msgspec.Struct, frozen=True, gc=False):
    """The header of a checkpoint file. ``sections`` counts the parts of the serialized state."""

    last_entry: LastIncludedEntry
    sections: int
    size_bytes: int
    cluster: str

    def to_checkpoint_metadata(self, file_sha256: bytes) -> Checkpoint:
        """Return the checkpoint's metadata, given the SHA-256 at the end of its file."""
        last = self.last_entry
        return Checkpoint(
            last.index,
            last.term,
            last.last_position,
            last.log_time_us,
            self.size_bytes,
            file_sha256,
        )


def encode_header(header: CheckpointHeader) -> bytes:
    data = _HEADER.pack(
        MAGIC, FORMAT, header.sections, *msgspec.structs.astuple(header.last_entry),
        header.size_bytes, header.cluster.encode("ascii"),
    )  # fmt: skip
    return data + _CRC.pack(crc32c(0, data))


def decode_header(data: bytes, cluster: str, path: str) -> CheckpointHeader:
    """Decode the header at the start of the checkpoint file `path`, which must be `cluster`'s.

    Raises CorruptDataError, or UnsupportedFormatError if it is valid but has another format version.
    """
    corrupt = partial(CorruptDataError, place=f"{path}, offset 0")
    expected = f"expected at least {SIZE_BYTES_MIN}"
    if len(data) < HEADER_BYTES:
        raise corrupt(f"truncated checkpoint: found {len(data)} bytes; {expected}")
    magic, version, sections, *last_entry, size, padded_name = _HEADER.unpack_from(data)
    if magic != MAGIC:
        raise corrupt("not a checkpoint file (wrong magic number)")
    if crc32c(0, data[: _HEADER.size]) != _CRC.unpack_from(data, _HEADER.size)[0]:
        raise corrupt("checkpoint header checksum mismatch")
    if version != FORMAT:
        raise UnsupportedFormatError(f"found a checkpoint of format {version}; expected {FORMAT}")
    if size < SIZE_BYTES_MIN:
        raise corrupt(f"invalid checkpoint header: found a size of {size} bytes; {expected}")
    name = padded_name.rstrip(b"\0").decode("ascii", "replace")
    if name != cluster:
        raise corrupt(f"found a checkpoint of cluster {name!r}; expected {cluster!r}")
    return CheckpointHeader(LastIncludedEntry(*last_entry), sections, size, name)


class CheckpointEncoder:
    """Streaming encoder that yields a checkpoint file in chunks, holding two at most in memory.

    Iterate only once. ``digest`` is available after the last chunk.
    """

    def __init__(
        self,
        last_entry: LastIncludedEntry,
        cluster: str,
        command_and_sections: Sequence[bytes],
        chunk_bytes: int,
    ) -> None:
        """Prepare to encode the command of `last_entry`, then the parts of the serialized state."""
        self._bodies, self._chunk_bytes = command_and_sections, chunk_bytes
        bodies_bytes = sum(len(body) + SECTION_OVERHEAD_BYTES for body in command_and_sections)
        size_bytes = HEADER_BYTES + bodies_bytes + DIGEST_BYTES
        self.header = CheckpointHeader(
            last_entry, len(command_and_sections) - 1, size_bytes, cluster
        )
        self.digest = b""

    def __iter__(self) -> Iterator[bytes]:
        sha = hashlib.sha256()
        buffered: list[bytes | memoryview] = []
        free_bytes = self._chunk_bytes
        for part in self._encode_parts():
            view = memoryview(part)
            while len(view) >= free_bytes:
                chunk = b"".join((*buffered, view[:free_bytes]))
                view = view[free_bytes:]
                buffered.clear()
                free_bytes = self._chunk_bytes
                sha.update(chunk)
                yield chunk
            if view:
                buffered.append(view)
                free_bytes -= len(view)
        rest = b"".join(buffered)
        sha.update(rest)
        self.digest = sha.digest()
        rest += self.digest
        for start in range(0, len(rest), self._chunk_bytes):
            yield rest[start : start + self._chunk_bytes]

    def _encode_parts(self) -> Iterator[bytes]:
        yield encode_header(self.header)
        for body in self._bodies:
            length = _LENGTH.pack(len(body))
            yield length
            # The checksum follows the data, so it can be computed in one pass, a chunk at a time.
            crc = crc32c(0, length)
            for start in range(0, len(body), self._chunk_bytes):
                part = body[start : start + self._chunk_bytes]
                crc = crc32c(crc, part)
                yield part
            yield _CRC.pack(crc)


class CheckpointVerifier:
    """Streaming verifier that raises an error at the first invalid part of a checkpoint.

    `path` is used in error messages. With `keep_contents`, the command and sections are collected
    in ``bodies``; otherwise memory use is constant. Takes about a millisecond per MiB. Do not feed
    it again after an error.
    """

    def __init__(self, path: str, cluster: str, *, keep_contents: bool = False) -> None:
        self._path, self._cluster, self._keep_contents = path, cluster, keep_contents
        self._offset = 0
        self._sha = hashlib.sha256()
        self._checkpoint: Checkpoint | None = None
        self.bodies: list[bytes] = []
        self._parser = self._parse_file()
        self._needed_bytes = next(self._parser)

    def feed(self, data: bytes) -> None:
        """Verify the next bytes. Raises CorruptDataError or UnsupportedFormatError."""
        view = memoryview(data)
        while view:
            if self._checkpoint is not None:
                what = "unexpected data after the end of the checkpoint"
                raise self._corruption_error(what, self._offset)
            part, view = bytes(view[: self._needed_bytes]), view[self._needed_bytes :]
            self._offset += len(part)
            self._sha.update(part)
            try:
                self._needed_bytes = self._parser.send(part)
            except StopIteration as end:
                self._checkpoint = end.value

    def finish(self) -> Checkpoint:
        """Return the checkpoint's metadata. Raises CorruptDataError if the file is truncated."""
        if self._checkpoint is None:
            raise self._corruption_error("truncated checkpoint", self._offset)
        return self._checkpoint

    def _parse_file(self) -> _IncrementalParser[Checkpoint]:
        data = yield from _receive_exactly(HEADER_BYTES)
        header = decode_header(data, self._cluster, self._path)
        sections_end = header.size_bytes - DIGEST_BYTES
        for _ in range(header.sections + 1):
            yield from self._parse_section(sections_end)
        if self._offset != sections_end:
            raise self._corruption_error(
                "checkpoint size does not match its sections", self._offset
            )
        digest = self._sha.digest()
        if (yield from _receive_exactly(DIGEST_BYTES)) != digest:
            raise self._corruption_error("checkpoint SHA-256 mismatch", sections_end)
        return header.to_checkpoint_metadata(digest)

    def _parse_section(self, sections_end: int) -> _IncrementalParser[None]:
        start = self._offset
        length = yield from _receive_exactly(_LENGTH.size)
        end = self._offset + _LENGTH.unpack(length)[0]
        # Check before buffering, so that a corrupt length cannot consume memory.
        if end + _CRC.size > sections_end:
            raise self._corruption_error("checkpoint section exceeds the file size", start)
        crc, parts = crc32c(0, length), []
        while self._offset < end:
            part = yield end - self._offset
            crc = crc32c(crc, part)
            if self._keep_contents:
                parts.append(part)
        if (yield from _receive_exactly(_CRC.size)) != _CRC.pack(crc):
            raise self._corruption_error("checkpoint section checksum mismatch", end)
        if self._keep_contents:
            self.bodies.append(b"".join(parts))

    def _corruption_error(self, problem: str, offset: int) -> CorruptDataError:
        return CorruptDataError(problem, place=f"{self._path}, offset {offset}")


def _receive_exactly(size_bytes: int) -> _IncrementalParser[bytes]:
    data = b""
    while len(data) < size_bytes:
        data += yield size_bytes - len(data)
    return data
