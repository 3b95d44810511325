"""Numbers for frames and stacks, of which samples, folds and trees are made.

A `StackTable` gives each different frame an id, and each different stack of frame ids as well. To
keep memory bounded, `compact` forgets the stacks that nobody retains; the ring retains those of the
samples that it holds. Each compaction begins a new generation. An id that was asked for in this
generation or the one before is still known, so that a batch on its way from the parser to the ring
stays valid. Who caches ids for longer has to **clear the cache when `generation` has moved**. An id
that was forgotten raises KeyError, and never becomes that of another stack.
"""

from __future__ import annotations

import re
from array import array
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from math import inf
from typing import Final

from kvtop.events import InlinedPath
from kvtop.profile.frames import Frame, FrameKind, make_frame
from kvtop.util.bounded import LimitError

_MIN_NEW_TO_COMPACT = 4096
MAX_STACK_BYTES = 1 << 29
MAX_LIVE_FRAMES = 250_000
"""About 100 MB. A hostile program can invent any number of function names."""
OVERFLOW_FRAME = Frame("[too many functions]", "kvtop", FrameKind.UNKNOWN)
FRAME_CODE: Final = "I"  # type code of a packed frame id: 4 bytes
_BYTES_PER_FRAME = array(FRAME_CODE).itemsize
MAX_STACK_DEPTH = 1 << 16
"""Profilers truncate stacks long before this: perf at 127 by default, async-profiler at 2,048."""


def pack(frames: Sequence[int]) -> bytes:
    """Frame ids as the table keeps them; packed stacks may be put behind one another."""
    return array(FRAME_CODE, frames).tobytes()


def unpack(packed: bytes) -> tuple[int, ...]:
    return tuple(memoryview(packed).cast(FRAME_CODE))


class StackTable:
    """Frames by id and stacks (tuples of frame ids, ROOT first) by id.

    With ``max_bytes`` it raises LimitError if the stacks take more, or one is absurdly deep. Frames
    beyond ``max_frames`` all become `OVERFLOW_FRAME`.
    """

    def __init__(self, max_bytes: float = inf, max_frames: float = inf) -> None:
        self._max_frames = max_frames
        self._bytes_left = max_bytes
        self._max_bytes_of_one = inf if max_bytes == inf else MAX_STACK_DEPTH * _BYTES_PER_FRAME
        self.generation = 0
        """Counts compactions: ids that were cached in an earlier one must be dropped."""
        self.rename_count = 0
        """Counts frames that got a name later; who keeps frames by id compares it."""
        self.object_aliases: dict[str, str] = {}
        """Object -> the name to show: Debian's redis-server is a link to redis-check-rdb."""
        self.inlined: dict[Frame, tuple[InlinedPath, ...]] = {}
        """Function -> the functions that the compiler put into it."""
        # Frames. Each dict "last used" has the generation in which an id was last asked for.
        self._next_frame = 0
        self._frames: dict[int, Frame] = {}
        self._frame_ids: dict[Frame, int] = {}
        self._frame_last_used: dict[int, int] = {}
        self._ids_of_raw_names: dict[tuple[str, str], int] = {}
        self.interpreter_frames: set[int] = (
            set()
        )  # ids of the frames of kind GLUE, which most views leave out
        self._python_frames: set[int] = set()
        self._native_ids: dict[int, int] = {}  # of glue that is the code that ran, see `stack_id`
        # Stacks. Packed they take half the memory of a tuple, and stacks are what fills the ring.
        self._next_stack = 0
        self._stacks: dict[int, bytes] = {}
        self._stack_ids: dict[bytes, int] = {}
        self._stack_last_used: dict[int, int] = {}
        self._holder_count: dict[int, int] = {}
        # The next ids at the last compaction, and after how many new ones the table compacts again.
        self._ids_at_compaction = 0, 0
        self._max_new = _MIN_NEW_TO_COMPACT

    def __len__(self) -> int:
        return len(self._stacks)

    @property
    def frame_count(self) -> int:
        return len(self._frames)

    def frame_id(self, raw_symbol: str, raw_dso: str) -> int:
        """The id of a frame as ``perf script`` prints it (memoised)."""
        key = raw_symbol, raw_dso
        frame_id = self._ids_of_raw_names.get(key)
        if frame_id is None:
            frame_id = self._ids_of_raw_names[key] = self.intern(make_frame(raw_symbol, raw_dso))
        return frame_id

    def intern(self, frame: Frame) -> int:
        frame_id = self._frame_ids.get(frame)
        if frame_id is None and len(self._frames) >= self._max_frames:
            frame = OVERFLOW_FRAME
            frame_id = self._frame_ids.get(frame)
        if frame_id is None:
            frame_id = self._next_frame
            self._next_frame += 1
            self._frames[frame_id] = frame
            self._frame_ids[frame] = frame_id
            if frame.kind is FrameKind.INTERPRETER:
                self.interpreter_frames.add(frame_id)
            elif frame.kind is FrameKind.MANAGED:
                self._python_frames.add(frame_id)
        self._frame_last_used[frame_id] = self.generation
        return frame_id

    def frame(self, frame_id: int) -> Frame:
        return self._frames[frame_id]

    def display_frame(self, frame: Frame) -> Frame:
        """The frame with the name that users know its object by; to be drawn, not to be kept."""
        name = self.object_aliases.get(frame.object)
        if name is None or frame.kind is FrameKind.MANAGED:
            return frame
        symbol = f"[{name}]" if frame.symbol == f"[{frame.object}]" else frame.symbol
        return replace(frame, symbol=symbol, object=name)

    def stack_id(self, frames: Sequence[int]) -> int:
        """The id of a stack of frame ids, root first.

        The interpreter's machinery is glue between Python functions. On a stack without one, as of
        a process without ``-X perf``, it is the code that ran, and stands there as native code.
        """
        glue = self.interpreter_frames
        if glue and not glue.isdisjoint(frames) and self._python_frames.isdisjoint(frames):
            frames = [self._as_native(f) if f in glue else f for f in frames]
        return self.packed_id(pack(frames))

    def without_lines(self, counts: Mapping[int, int]) -> dict[int, int]:
        """Turn a fold of runtime stacks, which know lines, into one of functions."""
        ids = {
            stack: self.packed_id(
                pack([self.intern(self._frames[frame].function) for frame in self.frames(stack)])
            )
            for stack in counts
        }
        return remap_counts(counts, ids)

    def packed_id(self, packed: bytes) -> int:
        """The id of a stack whose frames are packed, with glue as it is."""
        stack = self._stack_ids.get(packed)
        if stack is None:
            if len(packed) > self._max_bytes_of_one:
                raise LimitError(f"a stack has more than {MAX_STACK_DEPTH:,} frames")
            self._bytes_left -= len(packed)
            if self._bytes_left < 0:
                raise LimitError("its stacks are too many and too deep")
            stack = self._next_stack
            self._next_stack += 1
            self._stacks[stack] = packed
            self._stack_ids[packed] = stack
        self._stack_last_used[stack] = self.generation
        return stack

    def frames(self, stack_id: int) -> tuple[int, ...]:
        return unpack(self._stacks[stack_id])

    def packed(self, stack_id: int) -> bytes:
        """The frame ids of a stack as machine integers of type `FRAME_CODE`."""
        return self._stacks[stack_id]

    def is_truncated(self, stack_id: int) -> bool:
        """Whether the stack does not reach the start of a thread.

        Its root must be ``_start``, glibc's or musl's thread entry (``clone3``, ``start_thread``),
        the kernel's (``ret_from_fork``), the idle loop's or Go's (``runtime.goexit``); one
        ``[unknown]`` frame above it is allowed, frame-pointer chains end in one. A stack of
        kernel frames alone is broken too, its user part is missing, except in ``exit`` and
        ``exec``, where there is none.
        """
        frames = memoryview(self._stacks[stack_id]).cast(FRAME_CODE)
        if frames and self.is_thread_entry(frames[0]):
            return False
        return not _reaches_thread_start([self._frames[frame] for frame in frames])

    def has_unsymbolized_leaf(self, stack_id: int) -> bool:
        """Whether the function that ran has no name."""
        frames = memoryview(self._stacks[stack_id]).cast(FRAME_CODE)
        return not frames or self._frames[frames[-1]].kind is FrameKind.UNKNOWN

    def has_managed_frames(self, stack_id: int) -> bool:
        return not self._python_frames.isdisjoint(self.frames(stack_id))

    def retain(self, stack_id: int) -> None:
        """Keep a stack until `release` was called as often; KeyError where it was forgotten."""
        if stack_id not in self._stacks:
            raise KeyError(stack_id)
        self._holder_count[stack_id] = self._holder_count.get(stack_id, 0) + 1

    def release(self, stack_id: int) -> None:
        left = self._holder_count[stack_id] - 1
        if left:
            self._holder_count[stack_id] = left
        else:
            del self._holder_count[stack_id]

    def symbolize_frames(self, names: Mapping[int, str]) -> None:
        """Give names to frames that had none, in every stack that has them; compacts."""
        for frame_id, symbol in names.items():
            old = self._frames.get(frame_id)
            if old is None:
                continue
            frame = make_frame(symbol, old.object)
            if frame.kind is FrameKind.INTERPRETER:
                # The same function may be glue in one stack and the code that ran in another.
                frame = replace(frame, kind=FrameKind.NATIVE)
            # A frame has one id: of two functions of one name the second has none in old stacks.
            if frame not in self._frame_ids:
                del self._frame_ids[old]
                self._frames[frame_id] = frame
                self._frame_ids[frame] = frame_id
                self.rename_count += 1
        self.compact()

    def maybe_compact(self) -> bool:
        """Compact once the new stacks or frames are more than a quarter of those held."""
        stack, frame = self._ids_at_compaction
        new = max(self._next_stack - stack, self._next_frame - frame, len(self._ids_of_raw_names))
        if new <= self._max_new:
            return False
        self.compact()
        return True

    def compact(self) -> None:
        """Forget stacks that nobody holds and nobody interned since the last compaction."""
        generation = self.generation
        holders, last_used = self._holder_count, self._stack_last_used
        for stack in [s for s in self._stacks if s not in holders and last_used[s] < generation]:
            packed = self._stacks.pop(stack)
            self._bytes_left += len(packed)
            del self._stack_ids[packed]
            del last_used[stack]
        used: set[int] = set()
        for packed in self._stacks.values():
            used.update(memoryview(packed).cast(FRAME_CODE))
        last_used = self._frame_last_used
        for frame in [f for f in self._frames if f not in used and last_used[f] < generation]:
            del self._frame_ids[self._frames.pop(frame)]
            del last_used[frame]
            self.interpreter_frames.discard(frame)
            self._python_frames.discard(frame)
        self._ids_of_raw_names.clear()
        self._native_ids.clear()
        self._max_new = max(len(holders), len(self._frames)) // 4 + _MIN_NEW_TO_COMPACT
        self._ids_at_compaction = self._next_stack, self._next_frame
        self.generation += 1

    def _as_native(self, glue: int) -> int:
        native = self._native_ids.get(glue)
        if native is None:
            native = self.intern(replace(self._frames[glue], kind=FrameKind.NATIVE))
            self._native_ids[glue] = native
        return native

    def is_thread_entry(self, frame: int) -> bool:
        return _begins_thread(self._frames[frame].symbol)


# Functions that threads begin in. A stack with another root was cut off.
_THREAD_START = re.compile(
    r"_start|_dl_start(_user)?|__libc_start_(main|call_main)\w*|(__)?clone3?|__clone_internal"
    r"|thread_start|start_thread"
    r"|ret_from_fork(_asm)?|ret_from_kernel_thread|kthread|(secondary|common)_startup\w*"
    r"|start|libc_start_main_stage2|_(dl)?start_c"  # musl
    r"|start_secondary|cpu_startup_entry|x86_64_start_kernel|start_kernel|__primary_switched"
    r"|runtime\.(goexit|goexit\.abi0|mstart|mstart0|mstart1|rt0_go|mcall|systemstack|morestack)(\.abi0)?"
    r"|_rt0_\w+"
)
# In these functions a process ends or is replaced by exec, and has no user stack any more.
_NO_USER_STACK = re.compile(
    r"do_exit|do_group_exit|(__)?(do_sys|__x64_sys|__arm64_sys|do)_?(exit|exit_group|execve\w*)"
    r"|begin_new_exec|load_elf_binary|bprm_execve|schedule_tail"
)
_MUSL = re.compile(r"ld-musl-.*|libc\.so|libc\.musl-.*")
"""musl's library, whose own functions have no names in most distributions."""


def _reaches_thread_start(frames: Sequence[Frame]) -> bool:
    if not frames:
        return False
    root = frames[1] if frames[0].kind is FrameKind.UNKNOWN and len(frames) > 1 else frames[0]
    if _begins_thread(root.symbol) or _is_called_by_musl(frames):
        return True
    return root.kind is FrameKind.KERNEL and any(_NO_USER_STACK.fullmatch(f.symbol) for f in frames)


@lru_cache(maxsize=65536)
def _begins_thread(symbol: str) -> bool:
    return _THREAD_START.fullmatch(symbol.partition("@")[0]) is not None


def _is_called_by_musl(frames: Sequence[Frame]) -> bool:
    if len(frames) == 1 or _MUSL.fullmatch(frames[0].object) is None:
        return False
    return frames[1].kind is not FrameKind.KERNEL and _MUSL.fullmatch(frames[1].object) is None


class PinnedStacks:
    """Keeps stacks in the table, even if every ring drops them."""

    def __init__(self, table: StackTable, stacks: Iterable[int] = ()) -> None:
        self._table = table
        self._stacks: list[int] = []
        self.pin(stacks)

    def pin(self, stacks: Iterable[int]) -> None:
        """Keep these stacks in place of those held before."""
        self.release()
        for stack in stacks:
            self._table.retain(stack)
            self._stacks.append(stack)

    def release(self) -> None:
        for stack in self._stacks:
            self._table.release(stack)
        self._stacks.clear()


def remap_counts(counts: Mapping[int, int], ids: Mapping[int, int]) -> dict[int, int]:
    """The fold under other stack ids; several stacks may get the same one."""
    remapped: dict[int, int] = {}
    for stack, weight in counts.items():
        remapped[ids[stack]] = remapped.get(ids[stack], 0) + weight
    return remapped


def merge_counts(folds: Iterable[Mapping[int, int]]) -> dict[int, int]:
    total: dict[int, int] = {}
    for fold in folds:
        for stack, weight in fold.items():
            total[stack] = total.get(stack, 0) + weight
    return total
