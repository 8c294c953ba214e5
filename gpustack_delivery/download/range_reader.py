"""Runs one range request, and passes the response body to the store piece by piece.

For each piece, the store lends a buffer and the body is read directly into it. The store keeps
whatever has been filled, even if the connection then breaks, and writes and hashes it.

A request may also have to wait for this node: for bandwidth, for memory or for the disk. That time
must not count against the source, so the stall timeout and the speed measurement are paused during
it.

This code runs on a stream's thread without the scheduler's lock. The transfer takes that lock
briefly whenever it is told of progress.
"""

from contextlib import closing
from dataclasses import dataclass
from typing import Final

from gpustack_delivery.causes import Cause
from gpustack_delivery.download.limits import Bandwidth
from gpustack_delivery.download.plan import RunningRequest
from gpustack_delivery.download.responses import lost, mismatch
from gpustack_delivery.download.source import Body
from gpustack_delivery.download.transfer import Transfer
from gpustack_delivery.net.http import TransportError
from gpustack_delivery.ports import Clock

PIECE_SECONDS: Final = 0.5
"""After this time an in-order piece is stored even if it is not full, so peers can read it."""
_MEASURED_BYTES: Final = 64 << 10
"""A smaller piece may have arrived together with the headers, and is no measure of speed."""
_SKIP_BYTES: Final = 256 << 10


@dataclass(slots=True)
class RangeReader:
    """Sends one range request and passes its body to the store, on a thread of the scheduler."""

    transfer: Transfer
    request: RunningRequest
    bandwidth: Bandwidth
    clock: Clock

    def run(self) -> None:
        """Send the request and read its range. `request.position` says how far it got.

        Raises:
            RetryableError: the request failed, and a retry may succeed.
            AttemptError: the source denies access or has a different file, or the disk has failed.
            TransferAbortedError: the request was aborted while it waited for bandwidth.
        """
        request = self.request
        host, route = None, ""
        try:
            body = request.stats.source.open(request.wanted)
            host, route = body.host, body.route
            with closing(body.stream):
                if not self.transfer.answered(request, whole=body.whole):
                    return
                if body.whole:
                    self._skip(body, request.position)
                while request.position < request.end:
                    self._read_piece(body)
                self.transfer.completed(request)
        except TransportError as error:
            raise lost(error, host, route, stalled=request.stalled) from None

    def _skip(self, body: Body, size_bytes: int) -> None:
        """Discard the bytes before the range, in a response that is the whole file."""
        scratch = memoryview(bytearray(min(size_bytes, _SKIP_BYTES)))
        while size_bytes:
            size_bytes -= self._read(body, scratch[:size_bytes])

    def _read_piece(self, body: Body) -> None:
        """Read the next part of the body into one of the store's buffers, and hand it over.

        A full buffer ends at a piece boundary. One that can be hashed at once is handed over after
        `PIECE_SECONDS`, even if it is not full.
        """
        request = self.request
        transfer = self.transfer
        clock = self.clock
        ingest = transfer.ingest
        entry = request.wanted.entry
        start = request.position
        size = min(request.buffer_bytes - start % ingest.piece_bytes, request.end - start)
        kind = request.stats.source.kind
        received = transfer.listener.received
        self._pause_timers()
        with ingest.range(entry, start, size) as piece:
            began = self._resume_timers()
            held_before = request.held_up_seconds
            try:
                while piece.filled < size:
                    count = self._read(body, piece.view[piece.filled : size])
                    piece.filled += count
                    received(kind, count)
                    if clock.monotonic() - began >= PIECE_SECONDS and ingest.offset(entry) == start:
                        break
            finally:
                self._pause_timers()
                seconds = request.held_since - began - (request.held_up_seconds - held_before)
                measurable = (
                    piece.filled >= min(_MEASURED_BYTES, ingest.piece_bytes)
                    or seconds >= PIECE_SECONDS
                )
                if piece.filled:
                    measured_seconds = seconds if measurable else None
                    transfer.arrived(request, piece.filled, measured_seconds)
                request.position += piece.filled
        self._resume_timers()

    def _read(self, body: Body, view: memoryview) -> int:
        """Read once from the body, within the node's bandwidth limit; return the byte count.

        Rule: NS-DL-13.
        """
        request = self.request
        bandwidth = self.bandwidth
        if bandwidth.bytes_per_second:
            self._pause_timers()
            allowed = bandwidth.take(len(view), lambda: request.wanted.open_request.aborted)
            self._resume_timers()
            count = body.stream.read_into(view[:allowed])
            bandwidth.refund(allowed - count)
        else:
            count = body.stream.read_into(view)
        if count == 0:
            raise self._early_end(body)
        request.read_bytes += count
        request.heard_at = self.clock.monotonic()
        if request.first_byte_at is None:
            request.first_byte_at = request.heard_at - request.held_up_seconds
        return count

    def _early_end(self, body: Body) -> Exception:
        """Return the error for a body that ended early: a shorter file, or a broken connection."""
        request = self.request
        if body.whole and body.stream.delimited and not request.wanted.open_request.aborted:
            found = request.read_bytes
            size = request.wanted.entry.size_bytes
            return mismatch(f"the source's file has {found} bytes in place of {size}")
        return TransportError(Cause.CUT_SHORT)

    def _pause_timers(self) -> None:
        """Pause the stall timeout and the speed measurement while the node delays the request."""
        self.request.held_since = self.clock.monotonic()
        self.request.heard_at = None

    def _resume_timers(self) -> float:
        now = self.clock.monotonic()
        self.request.held_up_seconds += now - self.request.held_since
        self.request.heard_at = now
        return now
