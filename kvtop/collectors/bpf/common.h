// SPDX-License-Identifier: MIT OR GPL-2.0-only
//
// What all of the tracer's hooks share: the settings, the watched processes and the ring buffer.
// The structs are mirrored in tracer.py. All PIDs and TIDs are in kvtop's PID namespace.

#pragma once

#include "helpers.h"

// A special value in `watched`: the process is not traced until it calls execve(), but its children
// are.
#define LAUNCHER 255
// The fixed-point value of a probability of 1.
#define CERTAIN (1 << 20)
#define RING_BYTES (1 << 23)
// Only one in this many hook calls is timed, because reading the clock twice costs as much as a
// cheap hook. The number is prime, so that hooks that run in a fixed cycle all get timed.
#define CALLS_PER_TIMED_CALL 31
// The cap on the measured time of one hook call. A call that takes longer was interrupted, or the
// hypervisor took its CPU away.
#define MAX_HOOK_NS 50000

// Each thread's time is cut into slices twice: coarsely for the timeline, which is recorded, and
// finely for the few requests that are explained.
enum resolution { COARSE, FINE, RESOLUTIONS };

enum record_type {
	RECORD_REQUEST,
	RECORD_CALL,
	RECORD_COARSE_SLICE,
	RECORD_FINE_SLICE,
	RECORD_FORK,
	RECORD_EXEC,
	RECORD_EXIT,
	RECORD_FRAMES,
};

// Written by user space, once per reading.
struct settings {
	// When the tracing of threads and of exchanges last resumed. Older state is incomplete.
	// During a pause, both times are in the future.
	u64 threads_since, exchanges_since;
	// An exchange of this duration or longer is always reported. The first value is for the
	// requests of the user's targets, the second for calls and for the servers that they reach.
	u64 keep_ns[2];
	// The chance that a request is reported with all of its calls, out of CERTAIN.
	u64 sampled_chance;
	// A fine slice ends with the first wait that brings it to this length, which doubles as
	// more is reported (threads.h). 0 turns fine slices off.
	u64 min_fine_slice_ns;
	u64 jiffy_ns;
	// The inode of kvtop's PID namespace, or 0 for the initial one.
	u32 pid_namespace;
	u32 max_hops;
	// A mostly idle thread is listed once every `turns` readings, and a quiet thread once every
	// `quiet_turns`. `turn` counts the readings.
	u32 turn, turns, quiet_turns;
	u32 intervals_per_doubling;
	// User space resets these counters, and the hooks update them. An update that is lost in a
	// race does no harm.
	int life_events_left;
	u32 coarse_intervals, fine_slices;
};

struct counters {
	u64 hook_ns;
	u64 responses;  // sent by the user's targets
	u64 lost_records;
	u64 skipped_life_events;
	// Working state for measuring `hook_ns`.
	u64 untimed_calls, timed_call_began;
};

MAP(settings, ARRAY, 1, u32, struct settings);
MAP(counters, PERCPU_ARRAY, 1, u32, struct counters);
// Maps a PID to its hop: 0 for the user's targets, 1 for the servers that they call, and so on.
MAP(watched, HASH, 4096, u32, u32);

struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, RING_BYTES);
} records SEC(".maps");

// The start time is kept in a map, because older kernels have no room for it on the stack.
static __always_inline bool enter_hook(void)
{
	struct counters *counts = only_entry(&counters);

	if (counts && ++counts->untimed_calls >= CALLS_PER_TIMED_CALL) {
		counts->untimed_calls = 0;
		counts->timed_call_began = bpf_ktime_get_ns();
	}
	return 1;
}

static __always_inline void leave_hook(bool *entered)
{
	struct counters *counts = only_entry(&counters);
	u64 began = counts ? counts->timed_call_began : 0;

	if (!began)
		return;
	u64 ns = bpf_ktime_get_ns() - began;
	counts->timed_call_began = 0;
	counts->hook_ns += CALLS_PER_TIMED_CALL * (ns < MAX_HOOK_NS ? ns : MAX_HOOK_NS);
}

// Charges the hook's running time to the CPU budget (budget.py). Every hook that is detached during
// a pause uses this.
#define TIME_THIS_HOOK() bool entered __attribute__((cleanup(leave_hook), unused)) = enter_hook()

static __always_inline void emit(void *record, u64 size)
{
	if (bpf_ringbuf_output(&records, record, size, BPF_RB_NO_WAKEUP) == 0)
		return;
	struct counters *counts = only_entry(&counters);
	if (counts)
		counts->lost_records++;
}

// ---- Processes ---------------------------------------------------------------------------------

static __always_inline u32 pid_of(struct task_struct *task, struct settings *config)
{
	return pid_in(task, config->pid_namespace);
}

static __always_inline u32 tid_of(struct task_struct *task, struct settings *config)
{
	return tid_in(task, config->pid_namespace);
}

static __always_inline struct pt_regs *user_registers(struct task_struct *task)
{
	return (struct pt_regs *)bpf_task_pt_regs(task);
}

// ---- Files -------------------------------------------------------------------------------------

// Returns the first subflow of a Multipath TCP socket, and any other socket itself. The subflow is a
// TCP socket, and has the addresses, sequence numbers and queues that the hooks read.
static __always_inline struct sock *transport_socket(struct sock *sk)
{
	struct mptcp_sock *multipath = (void *)sk;

	if (bpf_core_field_exists(multipath->first) && BPF_CORE_READ(sk, sk_protocol) == IPPROTO_MPTCP)
		return BPF_CORE_READ(multipath, first);
	return sk;
}

// Returns whether a TCP socket is a subflow of Multipath TCP. Other subflows may carry some of the
// data, and a subflow's sequence numbers advance before the process reads.
static __always_inline bool is_subflow(struct sock *sk)
{
	struct tcp_sock *tcp = (void *)sk;

	return bpf_core_field_exists(tcp->is_mptcp) && BPF_CORE_READ(tcp, is_mptcp);
}

// Returns whether a socket came from accept(). Such a socket inherits its listener's backlog (TCP)
// or address (Unix).
static __always_inline bool is_accepted(struct sock *sk, u16 family)
{
	if (family == AF_UNIX)
		return BPF_CORE_READ((struct unix_sock *)sk, addr) != 0;
	return BPF_CORE_READ(sk, sk_max_ack_backlog) != 0;
}

static __always_inline struct file *file_of_descriptor(struct task_struct *task, u32 fd)
{
	struct fdtable *table = task->files->fdt;
	struct file *file = 0;

	if (fd < table->max_fds)
		bpf_probe_read_kernel(&file, sizeof(file), BPF_CORE_READ(table, fd) + fd);
	return file;
}

// Copies the peer's IP address (4 or 16 bytes), and returns the peer's port.
static __always_inline u16 read_peer(struct sock *sk, u16 family, void *address)
{
	if (family == AF_INET)
		bpf_core_read(address, 4, &sk->__sk_common.skc_daddr);
	else if (bpf_core_field_exists(sk->__sk_common.skc_v6_daddr))
		bpf_core_read(address, 16, &sk->__sk_common.skc_v6_daddr);
	return __builtin_bswap16(BPF_CORE_READ(sk, __sk_common.skc_dport));
}
