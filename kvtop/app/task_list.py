"""The action that lists where asyncio tasks and goroutines wait."""

from __future__ import annotations

from kvtop.app.shown_run import ShownRun
from kvtop.collectors.runtimes.async_tasks import TaskListError
from kvtop.util.sanitize import safe_text
from kvtop.widgets.dialogs import TextScreen


def show_tasks(run: ShownRun) -> None:
    """Open a dialog with the tasks of the selected target, or of all targets."""
    run.app.run_worker(_show_tasks(run), group="tasks", exclusive=True)


async def _show_tasks(run: ShownRun) -> None:
    targets = run.state.targets
    selected = [targets[run.label]] if run.label in targets else list(targets.values())
    sections = []
    label_by_error: dict[str, str] = {}
    for target in selected:
        try:
            tasks = await run.session.collectors.list_tasks(target.pid)
        except TaskListError as error:
            label_by_error.setdefault(str(error), target.label)
        else:
            sections.append(f"{safe_text(target.label)}\n{tasks}")
    if sections:
        run.app.push_screen(TextScreen("\n\n".join(sections), "Where tasks wait"))
        return
    for message, label in label_by_error.items():
        run.app.notify(
            message, title=safe_text(label), severity="warning", timeout=10, markup=False
        )
