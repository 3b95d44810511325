"""The machine screen's charts, which plot CPU, memory, disk and network usage."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import ClassVar, override

from textual.strip import Strip

from kvtop.analysis.services import activity_between
from kvtop.model.events import MachineActivity, ServiceActivity
from kvtop.util.formatting import count, percent_text, plural, size_text
from kvtop.util.sanitize import safe_text
from kvtop.widgets.charts import ChartPane
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.services import ServicesPane
from kvtop.widgets.toolkit.border import Label, PlacedLabel, text_label
from kvtop.widgets.toolkit.line import Span, clip_middle, width_of
from kvtop.widgets.toolkit.plot import Track
from kvtop.widgets.toolkit.scale import Scale, linear_scale

Metric = Callable[[MachineActivity], float]
Part = tuple[str, str, str]
"""One item in the line below a plot: (name, formatted value, style name)."""

_MIN_ROWS_FOR_PLOT = 2
_FRAME_CELLS = 8
"""Terminal cells of the top border that are taken by the corners and by the gaps around the title
and the status."""
_BUSY_SHARE, _FULL_SHARE = 0.5, 0.9
_MIN_NETWORK_TOP = 1e6
"""The minimum top of the network chart's scale, in bytes per second, if the link speed is unknown.
On a smaller scale, the traffic of an ssh session would look dramatic."""


class ResourceChart(ChartPane):
    """A chart of one resource's usage over time, such as CPU or memory.

    Below the plot are a breakdown of the usage and the service that uses the most. These numbers
    come from the services pane, so the two panes agree.
    """

    SCALE_WIDTH = 4
    IS_FILLED = True
    SERIES: ClassVar[Sequence[tuple[Metric, str]]] = ()
    """The metrics to plot, each with its style name. Later series are drawn over earlier ones, so
    the values must be cumulative: for example, used plus cached memory, and then used memory.
    """
    MIN_AMOUNT: ClassVar[float] = 1e3
    """The usage that a service must reach to be named as the top consumer, in the unit of
    `amount`."""

    def __init__(self, viewer: RunViewer, services: ServicesPane) -> None:
        super().__init__(viewer)
        self._services = services

    @property
    def machine(self) -> MachineActivity:
        """The machine's resource usage, with rates averaged over the time window."""
        return self._services.machine

    def used_share(self) -> float | None:
        """Return the share of the capacity that is in use; None if the capacity is unknown."""
        raise NotImplementedError

    def status_texts(self) -> tuple[str, str]:
        """Return the usage as text, and a suffix such as "of 8 cores" to show if it fits."""
        raise NotImplementedError

    def parts(self) -> list[Part]:
        """Return the breakdown that is shown below the plot, the most important item first."""
        raise NotImplementedError

    def amount(self, activity: ServiceActivity) -> float:
        """Return how much of the resource a service uses."""
        raise NotImplementedError

    def amount_text(self, amount: float) -> str:
        """Format a service's usage of this resource. The default is bytes per second."""
        return f"{size_text(amount)}/s"

    @override
    def data_revision(self) -> object:
        self._services.refresh_data()
        return self.machine.time, self.viewer.scope

    @override
    def read_tracks(self, start: float) -> list[Track]:
        intervals = activity_between(self.state, start, self.state.newest)
        # Repeat the first reading, so that the plot starts at the beginning of its interval.
        if intervals:
            intervals = [intervals[0], *intervals]
        times = [interval.time for interval in intervals]
        times[:1] = [first.time - first.interval for first in intervals[:1]]
        return [
            Track(self.NAME, str, list(zip(times, map(metric, intervals), strict=True)), style)
            for metric, style in self.SERIES
        ]

    @override
    def value_labels(self) -> list[Label]:
        return []  # The values are in the frame, and in the lines below the plot.

    @override
    def status_labels(self) -> Sequence[Label]:
        if not self.machine.interval:
            return []
        share, (value, rest) = self.used_share() or 0.0, self.status_texts()
        style = "bad" if share >= _FULL_SHARE else "warn" if share >= _BUSY_SHARE else "good"
        label = Label(((value, f"{style} bold"), (f" {rest}", "dim")))
        room = self.outer_size.width - self.title_label().width - _FRAME_CELLS
        if rest and label.width <= room:
            return [label]
        if width_of(value) > room and self.used_share() is not None:
            value = percent_text(share, 0)
        return [text_label(value, f"{style} bold")]

    @override
    def place_footer(self, width: int) -> list[PlacedLabel]:
        return super().place_footer(width) if self.machine.interval else []

    @override
    def draw(self, width: int, height: int) -> list[Strip]:
        if not self.machine.interval:
            return self.message_lines(self.empty_text())
        parts, user = self._parts_line(width), self._top_user_line(width)
        rows = max(0, height - _MIN_ROWS_FOR_PLOT)
        texts = [parts, user or self.blank()] if rows > 1 else [user or parts][:rows]
        return [*super().draw(width, height - len(texts)), *texts]

    def _parts_line(self, width: int) -> Strip:
        spans: list[Span] = []
        for name, value, style in self.parts():
            part = [(f"{'  ' if spans else ''}{name} ", "dim"), (value, style)]
            if sum(width_of(text) for text, _ in (*spans, *part)) <= width:
                spans += part
        return self.line_of(*spans)

    def _top_user_line(self, width: int) -> Strip | None:
        user = max(self.machine.services, key=self.amount, default=None)
        if user is None or self.amount(user) < self.MIN_AMOUNT:
            return None
        amount, name = self.amount_text(self.amount(user)), safe_text(user.service.name)
        room = width - width_of(amount) - 1
        if width_of(name) > room:
            name = clip_middle(name.rpartition(" ")[2], room)
        return self.line_of(
            (name, ""), (" " * (width - width_of(name + amount)), ""), (amount, "bold")
        )


class MachineCpuChart(ResourceChart):
    """A chart of the CPU cores in use, on a scale from zero to the number of cores."""

    NAME = "CPU"
    SCALE_WIDTH = 3
    SERIES = (
        (lambda machine: machine.busy_cores, "bad"),
        (lambda machine: machine.busy_cores - machine.steal_cores, "kernel"),
        (lambda machine: machine.user_cores, "first"),
    )
    MIN_AMOUNT = 0.005

    @override
    def scale_for(self, plotted: Sequence[float]) -> Scale:
        return Scale(0.0, max(1, self.machine.cpus))

    @override
    def tick_text(self, value: float) -> str:
        return count(value)

    def _percent(self, cores: float) -> str:
        return percent_text(cores / max(1, self.machine.cpus), 0)

    @override
    def used_share(self) -> float:
        return self.machine.busy_cores / max(1, self.machine.cpus)

    @override
    def status_texts(self) -> tuple[str, str]:
        return self._percent(self.machine.busy_cores), f"of {plural(self.machine.cpus, 'core')}"

    @override
    def parts(self) -> list[Part]:
        machine = self.machine
        parts = [
            (machine.user_cores, "us", "first"),
            (machine.system_cores, "sy", "kernel"),
            (machine.steal_cores, "st", "bad" if machine.steal_cores >= self.MIN_AMOUNT else "dim"),
            (machine.iowait_cores, "wa", ""),
        ]
        is_wide = self.inner_width >= len("user 100%  system 10%  steal 0%  iowait 0%")
        names = {"us": "user", "sy": "system", "st": "steal", "wa": "iowait"} if is_wide else {}
        return [
            # In a narrow pane, use vmstat's abbreviations and leave out the percent signs.
            (
                names.get(name, name),
                self._percent(cores).removesuffix("" if is_wide else "%"),
                style,
            )
            for cores, name, style in parts
        ]

    @override
    def amount(self, activity: ServiceActivity) -> float:
        return activity.cpu_cores

    @override
    def amount_text(self, amount: float) -> str:
        return percent_text(amount, 0)


class MachineMemoryChart(ResourceChart):
    """A chart of the memory in use, on a scale from zero to the machine's total memory."""

    NAME = "Memory"
    SERIES = (
        (lambda machine: machine.memory_used + machine.memory_cached, "frame"),
        (lambda machine: machine.memory_used, "third"),
    )

    @override
    def scale_for(self, plotted: Sequence[float]) -> Scale:
        return Scale(0.0, max(1, self.machine.memory_total))

    @override
    def tick_text(self, value: float) -> str:
        return _short_size(value)

    @override
    def used_share(self) -> float:
        return self.machine.memory_used / max(1, self.machine.memory_total)

    @override
    def status_texts(self) -> tuple[str, str]:
        return size_text(self.machine.memory_used), f"of {size_text(self.machine.memory_total)}"

    @override
    def parts(self) -> list[Part]:
        machine = self.machine
        swap = [("swap", size_text(machine.swap_used), "warn")] if machine.swap_used else []
        available = size_text(machine.memory_total - machine.memory_used)
        return [*swap, ("avail", available, ""), ("cache", size_text(machine.memory_cached), "")]

    @override
    def amount(self, activity: ServiceActivity) -> float:
        return activity.memory

    @override
    def amount_text(self, amount: float) -> str:
        return size_text(amount)


class DiskChart(ResourceChart):
    """A chart of the busiest disk's utilization: the share of time in which it has requests."""

    NAME = "Disk"
    SERIES = ((lambda machine: machine.disk_busy_share, "second"),)

    @override
    def scale_for(self, plotted: Sequence[float]) -> Scale:
        return Scale(0.0, 1.0)

    @override
    def tick_text(self, value: float) -> str:
        return percent_text(value, 0)

    @override
    def used_share(self) -> float:
        return self.machine.disk_busy_share

    @override
    def status_texts(self) -> tuple[str, str]:
        if not self.machine.disk:
            return "none", "visible"
        return percent_text(self.used_share(), 0), f"busy ({safe_text(self.machine.disk)})"

    @override
    def parts(self) -> list[Part]:
        machine = self.machine
        is_wide = self.inner_width >= len("read 100 MB/s  write 100 MB/s")
        return [
            ("read" if is_wide else "r", self.amount_text(machine.disk_read_rate), ""),
            ("write" if is_wide else "w", self.amount_text(machine.disk_write_rate), ""),
        ]

    @override
    def amount(self, activity: ServiceActivity) -> float:
        return activity.disk_rate


class NetworkChart(ResourceChart):
    """A chart of the bytes per second in the busier direction, scaled to the link speed."""

    NAME = "Network"
    SERIES = ((lambda machine: max(machine.receive_rate, machine.send_rate), "counter"),)

    @override
    def scale_for(self, plotted: Sequence[float]) -> Scale:
        return linear_scale(plotted, min_top=self.machine.link_rate or _MIN_NETWORK_TOP)

    @override
    def tick_text(self, value: float) -> str:
        return _short_size(value)

    @property
    def _rate(self) -> float:
        return max(self.machine.receive_rate, self.machine.send_rate)

    @override
    def used_share(self) -> float | None:
        return self._rate / self.machine.link_rate if self.machine.link_rate else None

    @override
    def status_texts(self) -> tuple[str, str]:
        share = self.used_share()
        if share is None:
            return self.amount_text(self._rate), ""
        return percent_text(share, 0), f"of {self.amount_text(self.machine.link_rate)}"

    @override
    def parts(self) -> list[Part]:
        return [
            ("in", self.amount_text(self.machine.receive_rate), ""),
            ("out", self.amount_text(self.machine.send_rate), ""),
        ]

    @override
    def amount(self, activity: ServiceActivity) -> float:
        return activity.tcp_rate


def _short_size(byte_count: float) -> str:
    """Format a size in four cells: 25G, 1.5M."""
    return size_text(byte_count).replace(" ", "").removesuffix("B")
