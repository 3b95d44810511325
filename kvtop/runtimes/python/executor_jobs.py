"""Finds out whether an asyncio future in another process stands for the job of an executor.

``run_in_executor`` submits a job, and wraps its ``concurrent.futures.Future`` in an asyncio future.
The wrapper's first callback passes a cancellation on, so the callback's closure leads to the job:

    coroutine > FutureIter > asyncio future > callback > closure > job, whose _state is RUNNING

The offsets are those of CPython's Modules/_asynciomodule.c.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from kvtop.model.profile.executor_frames import QUEUED_JOB, RUNNING_JOB
from kvtop.model.profile.frames import Frame
from kvtop.runtimes.python.objects import Objects, PyObject

_FUTURE_OF_ITERATOR = 16
_FIRST_CALLBACK = 24
_MAX_CELLS = 4
"""The number of a closure's variables that are examined. asyncio's callback has three."""
_MAX_GATHERED = 8
"""The number of a ``gather``'s futures that are examined. They are its last, which finish last."""
_MAX_WORDS_OF_TASK = 32
_FRAMES_BY_STATE = {"PENDING": QUEUED_JOB, "RUNNING": RUNNING_JOB}
"""Once a job has finished, its task waits only for the event loop."""


def job_frame(objects: Objects, awaited: int, is_to_thread: Callable[[int], bool]) -> Frame | None:
    """Return the pseudo frame for a coroutine that awaits the object at ``awaited``.

    The result is None unless that is an executor's job, or a ``gather`` of such jobs.
    ``is_to_thread`` says whether the coroutine at an address is ``asyncio.to_thread``.
    """
    iterator = objects.at(awaited)
    if iterator is None or iterator.type.name != "_asyncio.FutureIter":
        return None
    future = objects.at(objects.memory.number(awaited + _FUTURE_OF_ITERATOR))
    if future is None:
        return None
    if future.type.name != "_GatheringFuture":
        return _frame_of_wrapped_job(objects, future)
    for child in _last_items(objects, _attribute(objects, future, "_children"), _MAX_GATHERED):
        if _frame_of_wrapped_job(objects, child) or any(
            map(is_to_thread, _members(objects, child))
        ):
            return (
                RUNNING_JOB  # The last jobs of a large batch are queued while its first ones run.
            )
    return None


def _frame_of_wrapped_job(objects: Objects, future: PyObject) -> Frame | None:
    callback = objects.at(objects.memory.number(future.address + _FIRST_CALLBACK))
    if callback is None or callback.type.name != "function":
        return None
    for cell in _last_items(objects, _attribute(objects, callback, "__closure__"), _MAX_CELLS):
        job = next((objects.at(content) for _, content in objects.attributes(cell)), None)
        if job and job.type.name == "Future" and (state := _attribute(objects, job, "_state")):
            text = objects.name_at(state.address + objects.interpreter.layout.string_ascii_data)
            return _FRAMES_BY_STATE.get(text)
    return None


def _members(objects: Objects, future: PyObject) -> list[int]:
    """Return the words of a task, of which one is its coroutine. Which one differs by version."""
    if future.type.name != "_asyncio.Task":
        return []
    count = min(future.type.basic_size // 8, _MAX_WORDS_OF_TASK)
    return list(objects.memory.words(future.address, count))


def _attribute(objects: Objects, owner: PyObject, name: str) -> PyObject | None:
    values = (value for key, value in objects.attributes(owner) if objects.name_at(key) == name)
    return objects.at(next(values, 0))


def _last_items(objects: Objects, sequence: PyObject | None, count: int) -> Iterator[PyObject]:
    entries = objects.last_entries(sequence, count) if sequence else ()
    return filter(None, (objects.at(entry[0]) for entry in entries))
