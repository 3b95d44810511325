"""Which kernels can run the BPF program is decided by their features, not by their version."""

from __future__ import annotations

import platform
from pathlib import Path

import pytest

from kvtop.collectors.bpf import program
from kvtop.collectors.bpf.program import KernelFeature, kernel_features
from tests.environment import needs_bpf, needs_linux


@pytest.mark.live
@needs_bpf
def test_a_kernel_with_backported_features_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "release", lambda: "5.14.0-503.el9.x86_64")

    assert program.why_unavailable() is None


@pytest.mark.live
@needs_bpf
@needs_linux(6, 3)
def test_a_recent_kernel_has_every_feature() -> None:
    assert kernel_features() == set(KernelFeature)


def test_a_longer_name_is_not_the_feature(tmp_path: Path) -> None:
    types = tmp_path / "vmlinux"
    types.write_bytes(b"\0BPF_FUNC_task_pt_regs\0btf_trace_sock_recv_length_2\0")

    assert kernel_features(types) == {KernelFeature.TASK_REGISTERS}


def test_a_kernel_without_btf_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(program, "kernel_features", lambda: kernel_features(tmp_path / "missing"))

    reason, _ = program.why_unavailable()

    assert "BTF" in reason
