"""Asynchronous fdatasync through Linux AIO (io_submit(2) with IOCB_CMD_FDSYNC, since Linux 4.18).

A flush in a thread must take the GIL twice from a busy event loop, waiting up to one switch interval (5 ms) each
time. Kernel workers need no GIL and signal completion through an eventfd.

Each completion is reported once, with the result that fdatasync would give. If a flush cannot be submitted, `start`
returns False and the caller falls back to a thread (`storage/io/real_disk.py`). The caller must keep the descriptor
open until its flush completes.
"""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import sys
from collections.abc import Callable

IN_FLIGHT = 256
"""Maximum concurrent flushes. The system-wide limit, fs.aio-max-nr, defaults to 65,536."""

_IOCB_CMD_FDSYNC = 3
_IOCB_FLAG_RESFD = 1
_NUMBERS = {"x86_64": (206, 207, 208, 209), "aarch64": (0, 1, 4, 2), "riscv64": (0, 1, 4, 2)}
"""System call numbers of io_setup, io_destroy, io_getevents and io_submit, which libc does not wrap."""

Ended = Callable[[OSError | None], None]


class _Iocb(ctypes.Structure):
    """struct iocb from linux/aio_abi.h, little-endian layout."""

    _fields_ = [
        ("data", ctypes.c_uint64),
        ("key", ctypes.c_uint32),
        ("rw_flags", ctypes.c_int32),
        ("opcode", ctypes.c_uint16),
        ("reqprio", ctypes.c_int16),
        ("fildes", ctypes.c_uint32),
        ("buf", ctypes.c_uint64),
        ("nbytes", ctypes.c_uint64),
        ("offset", ctypes.c_int64),
        ("reserved2", ctypes.c_uint64),
        ("flags", ctypes.c_uint32),
        ("resfd", ctypes.c_uint32),
    ]


class _Event(ctypes.Structure):
    """struct io_event from linux/aio_abi.h."""

    _fields_ = [
        ("data", ctypes.c_uint64),
        ("obj", ctypes.c_uint64),
        ("res", ctypes.c_int64),
        ("res2", ctypes.c_int64),
    ]


class Unsupported(OSError):
    """The platform, kernel or sandbox does not support Linux AIO."""


class KernelFlush:
    """An AIO context for one event loop, which must call `collect` whenever `fileno()` is readable."""

    def __init__(self, in_flight: int = IN_FLIGHT) -> None:
        """Raises Unsupported."""
        numbers = _NUMBERS.get(platform.machine())
        if sys.platform != "linux" or numbers is None or sys.byteorder != "little":
            raise Unsupported(
                errno.ENOSYS, f"Linux AIO is not supported on {sys.platform}, {platform.machine()}"
            )
        self._setup, self._destroy, self._getevents, self._submit = numbers
        # PyDLL keeps the GIL. Submitting and collecting do not block, and releasing the GIL is expensive.
        self._call = ctypes.PyDLL(None, use_errno=True).syscall
        self._call.restype = ctypes.c_long
        self._call.argtypes = [ctypes.c_long] * 6
        context = ctypes.c_ulong(0)
        if self._call(self._setup, in_flight, ctypes.addressof(context), 0, 0, 0) < 0:
            raise Unsupported(ctypes.get_errno(), f"io_setup: {os.strerror(ctypes.get_errno())}")
        self._context = context.value
        try:
            self._eventfd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        except (AttributeError, OSError) as error:
            self._call(self._destroy, self._context, 0, 0, 0, 0)
            raise Unsupported(errno.ENOSYS, f"eventfd: {error}") from error
        self._in_flight = in_flight
        self._iocbs = (_Iocb * in_flight)()
        size, first = ctypes.sizeof(_Iocb), ctypes.addressof(self._iocbs)
        self._places = (ctypes.c_void_p * in_flight)(*(first + size * slot for slot in range(in_flight)))
        for slot, iocb in enumerate(self._iocbs):
            iocb.data = slot
            iocb.opcode = _IOCB_CMD_FDSYNC
            iocb.flags = _IOCB_FLAG_RESFD
            iocb.resfd = self._eventfd
        self._events = (_Event * in_flight)()
        self._no_wait = (ctypes.c_long * 2)(0, 0)
        self._free = list(range(in_flight))
        self._ended: dict[int, Ended] = {}
        """The callbacks of the flushes in flight, by slot, oldest first."""
        try:
            self.collect()  # A sandbox may allow io_submit but not io_getevents, and then no flush would end.
        except OSError as error:
            self.close()
            raise Unsupported(error.errno, error.strerror) from error

    def fileno(self) -> int:
        return self._eventfd

    @property
    def outstanding(self) -> int:
        return self._in_flight - len(self._free)

    @property
    def oldest(self) -> Ended | None:
        """The callback of the oldest flush in flight."""
        return next(iter(self._ended.values()), None)

    def start(self, fd: int, ended: Ended) -> bool:
        """Submit a flush. Returns False if too many are in flight or the kernel rejects it."""
        if not self._free:
            return False
        slot = self._free.pop()
        self._iocbs[slot].fildes = fd
        place = ctypes.addressof(self._places) + slot * ctypes.sizeof(ctypes.c_void_p)
        if self._call(self._submit, self._context, 1, place, 0, 0) != 1:
            self._free.append(slot)
            return False
        self._ended[slot] = ended
        return True

    def collect(self) -> list[tuple[Ended, OSError | None]]:
        """Return (callback, error or None) for each completed flush, without blocking."""
        try:  # noqa: SIM105 - `suppress` costs three calls
            os.eventfd_read(self._eventfd)
        except BlockingIOError:
            pass
        return self._take(0, ctypes.addressof(self._no_wait))

    def close(self) -> list[tuple[Ended, OSError | None]]:
        """Wait for the flushes in flight, release the context and return their results as `collect` does."""
        found = []
        while self.outstanding:
            found += self._take(1, 0)
        self._call(self._destroy, self._context, 0, 0, 0, 0)
        os.close(self._eventfd)
        return found

    def _take(self, at_least: int, timeout: int) -> list[tuple[Ended, OSError | None]]:
        events = self._events
        count = self._call(
            self._getevents, self._context, at_least, self._in_flight, ctypes.addressof(events), timeout
        )
        if count < 0:
            error = ctypes.get_errno()
            if error == errno.EINTR:
                return []
            raise OSError(error, f"io_getevents: {os.strerror(error)}")
        found: list[tuple[Ended, OSError | None]] = []
        for event in events[:count]:
            slot, result = event.data, event.res
            ended = self._ended.pop(slot)
            self._free.append(slot)
            found.append((ended, OSError(-result, os.strerror(-result)) if result < 0 else None))
        return found
