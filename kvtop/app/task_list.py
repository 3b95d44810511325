"""The action that lists where asyncio tasks and goroutines wait."""

from __future__ import annotations

from kvtop.app.session_app import SessionApp
from kvtop.collectors.runtimes.async_tasks import TaskListError
from kvtop.util.sanitize import safe_text
from kvtop.widgets.dialogs import TextScreen


def show_tasks(app: SessionApp) -> None:
    """Open a dialog with the tasks of the selected target, or of all targets."""
    app.run_worker(_show_tasks(app), group="tasks", exclusive=True)


async def _show_tasks(app: SessionApp) -> None:
    targets = app.state.targets
    selected = [targets[app.label]] if app.label in targets else list(targets.values())
    sections = []
    label_by_error: dict[str, str] = {}
    for target in selected:
        try:
            tasks = await app.session.collectors.list_tasks(target.pid)
        except TaskListError as error:
            label_by_error.setdefault(str(error), target.label)
        else:
            sections.append(f"{safe_text(target.label)}\n{tasks}")
    if sections:
        app.push_screen(TextScreen("\n\n".join(sections), "Where tasks wait"))
        return
    for message, label in label_by_error.items():
        app.notify(message, title=safe_text(label), severity="warning", timeout=10, markup=False)
