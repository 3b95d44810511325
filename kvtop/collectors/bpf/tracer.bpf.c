// SPDX-License-Identifier: MIT OR GPL-2.0-only
//
// kvtop's BPF program. docs/internals/bpf.md explains the design; `make bpf` compiles this file.
// It needs Linux 5.15 with BTF, on x86-64 or AArch64.

#include "exchanges.h"
#include "pipelines.h"
#include "scheduler.h"

// The kernel offers its memory-reading helpers only to programs with a GPL-compatible licence.
char LICENSE[] SEC("license") = "Dual MIT/GPL";
