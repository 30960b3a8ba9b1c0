"""Limits how deeply the parsers that are written in C may recurse.

Python lets them use the thread's whole stack. Under ``ulimit -s unlimited``, one body of nested
brackets would take gigabytes and several seconds, instead of being rejected as too deep.
"""

from __future__ import annotations

import ctypes
import resource
from pathlib import Path
from typing import Final

STACK_BYTES_MAX: Final = 8 << 20
"""Linux's default, so that every node accepts the same bodies."""


def limit_recursion_in_c() -> None:
    """Call it on the main thread. Lowering the process's limit would not tell the interpreter."""
    soft, _ = resource.getrlimit(resource.RLIMIT_STACK)
    if soft != resource.RLIM_INFINITY and soft <= STACK_BYTES_MAX:
        return
    mappings = Path("/proc/self/maps").read_bytes().splitlines()
    stack = next(each for each in mappings if each.endswith(b"[stack]"))
    top = int(stack.split()[0].partition(b"-")[2], 16)
    api = ctypes.PyDLL(None)
    api.PyThreadState_Get.restype = ctypes.c_void_p
    api.PyUnstable_ThreadState_SetStackProtection(
        ctypes.c_void_p(api.PyThreadState_Get()),
        ctypes.c_void_p(top - STACK_BYTES_MAX),
        ctypes.c_size_t(STACK_BYTES_MAX),
    )
