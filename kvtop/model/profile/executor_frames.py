"""The pseudo frames that end the stack of an asyncio task while it awaits an executor's job.

``run_in_executor`` returns a future, and so has no frame on the stack of the task that awaits it.
"""

from kvtop.model.profile.frames import Frame, FrameKind

RUNNING_JOB = Frame("[job in an executor]", "", FrameKind.GROUP)
QUEUED_JOB = Frame("[job queued for an executor]", "", FrameKind.GROUP)
