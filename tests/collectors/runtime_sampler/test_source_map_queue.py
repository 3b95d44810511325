"""Samples wait for the source maps of their scripts."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvtop.collectors.runtime_sampler.frames import frame_at
from kvtop.collectors.runtime_sampler.protocol import LocationRow, SamplerReport
from kvtop.collectors.runtime_sampler.source_map_queue import MapQueue
from kvtop.model.runtimes import NODE
from kvtop.symbols.mapped_scripts import MAPPED_SCRIPTS
from tests.symbols.bundles import deploy

UNMAPPED = SamplerReport([LocationRow(NODE.name, 0, "plain", "/srv/plain.js", 1, 0)])


def report_of_minified_function(directory: Path) -> SamplerReport:
    return SamplerReport([LocationRow(NODE.name, os.getpid(), *deploy(directory))])


def queue_into(names: list[str]) -> MapQueue:
    return MapQueue(lambda report: names.append(frame_at(NODE, report.locations[0]).symbol))


async def test_a_report_without_source_maps_does_not_wait() -> None:
    names: list[str] = []
    async with queue_into(names) as queue:
        queue.put(UNMAPPED)

        assert names == ["plain"]


@pytest.mark.live
async def test_the_first_sample_has_the_original_name_and_stays_first(tmp_path: Path) -> None:
    names: list[str] = []
    async with queue_into(names) as queue:
        queue.put(report_of_minified_function(tmp_path))
        queue.put(UNMAPPED)
        await queue.join()

    assert names == ["priceBasket", "plain"]


@pytest.mark.live
async def test_a_function_that_could_not_wait_keeps_its_minified_name(tmp_path: Path) -> None:
    names: list[str] = []
    report = report_of_minified_function(tmp_path)
    async with queue_into(names) as queue:
        queue.put(report)
        queue.flush()
        MAPPED_SCRIPTS.load((os.getpid(), report.locations[0].file))
        frame_at.cache_clear()
        queue.put(report)
        await queue.join()

    assert names == ["w", "w"]
