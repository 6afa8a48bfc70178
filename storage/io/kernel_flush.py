"""fdatasync that a kernel does beside us: Linux asynchronous I/O (io_submit(2), IOCB_CMD_FDSYNC, since Linux 4.18).

A flush by a thread takes the interpreter's lock twice from an event loop that is busy, and waits for it up to a switch
interval (5 ms) each time. The kernel's own workers need no such lock, and tell of ends by an eventfd.

Guarantees: an end is told once, with what fdatasync would say; what is not taken is said at once, and the caller does
it otherwise (`storage/io/real_disk.py` has threads). The caller keeps a descriptor open until its flush has ended.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import platform
import sys
from collections.abc import Callable

IN_FLIGHT = 256
"""Flushes at once. A system gives out 65,536 by default (fs.aio-max-nr), among all processes."""

_IOCB_CMD_FDSYNC = 3
_IOCB_FLAG_RESFD = 1
_NUMBERS = {"x86_64": (206, 207, 208, 209), "aarch64": (0, 1, 4, 2), "riscv64": (0, 1, 4, 2)}
"""io_setup, io_destroy, io_getevents, io_submit, which no libc has functions for."""

Ended = Callable[[OSError | None], None]


class _Iocb(ctypes.Structure):
    """struct iocb of linux/aio_abi.h where the byte order is little."""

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
    """struct io_event of the same file."""

    _fields_ = [
        ("data", ctypes.c_uint64),
        ("obj", ctypes.c_uint64),
        ("res", ctypes.c_int64),
        ("res2", ctypes.c_int64),
    ]


class Unsupported(OSError):
    """This kernel, or what guards it, does not do this."""


class KernelFlush:
    """Of one event loop, which watches `fileno()` and calls `collect` when it can be read."""

    def __init__(self, in_flight: int = IN_FLIGHT) -> None:
        """Raises Unsupported."""
        numbers = _NUMBERS.get(platform.machine())
        if sys.platform != "linux" or numbers is None or sys.byteorder != "little":
            raise Unsupported(
                errno.ENOSYS, f"no such calls are known on {sys.platform}, {platform.machine()}"
            )
        self._setup, self._destroy, self._getevents, self._submit = numbers
        # With the interpreter's lock kept: submitting and collecting do not block, and giving it away has its price.
        self._call = ctypes.PyDLL(None, use_errno=True).syscall
        self._call.restype = ctypes.c_long
        self._call.argtypes = [ctypes.c_long] * 6
        context = ctypes.c_ulong(0)
        if self._call(self._setup, in_flight, ctypes.addressof(context), 0, 0, 0) < 0:
            raise Unsupported(ctypes.get_errno(), f"io_setup: {os.strerror(ctypes.get_errno())}")
        self._context = context.value
        self._eventfd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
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
        self._ended: list[Ended | None] = [None] * in_flight

    def fileno(self) -> int:
        return self._eventfd

    @property
    def outstanding(self) -> int:
        return self._in_flight - len(self._free)

    def start(self, fd: int, ended: Ended) -> bool:
        """False: not taken, as too many are under way or the file's system does not know how; nothing has happened."""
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
        """The flushes that have ended, and how."""
        with contextlib.suppress(BlockingIOError):
            os.eventfd_read(self._eventfd)
        return self._take(0, ctypes.addressof(self._no_wait))

    def close(self) -> list[tuple[Ended, OSError | None]]:
        """Waits for those under way; how they ended."""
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
        for place in range(count):
            slot, result = events[place].data, events[place].res
            ended = self._ended[slot]
            assert ended is not None
            self._ended[slot] = None
            self._free.append(slot)
            found.append((ended, OSError(-result, os.strerror(-result)) if result < 0 else None))
        return found
