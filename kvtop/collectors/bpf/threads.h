// SPDX-License-Identifier: MIT OR GPL-2.0-only
//
// Keeps the state of each traced thread, and divides its time into slices.
//
// The records are mirrored in ../scheduler/records.py.

#pragma once

#include "common.h"
#include "waits.h"

// A slice adds up its short waits in at most MAX_SUMS sums, which get less specific as they run
// out. The first ones keep the waker and the awaited object, the next ones only the object, and the
// rest only the kind of wait. The last sum takes all remaining waits, as SLEEP_UNKNOWN.
#define SUMS_WITH_WAKER 16
#define SUMS_WITH_OBJECT 22
#define MAX_SUMS 32
// A wait at least this long ends a coarse slice, so it is reported exactly instead of being summed.
// Between two readings, this minimum and the minimum length of a fine slice keep doubling as more
// is reported.
#define MIN_EXACT_WAIT_NS 250000
// An fsync() or fdatasync() this long is reported exactly however far the minimum has doubled,
// because a sum cannot distinguish a slow disk from a busy one.
#define MIN_SLOW_SYNC_NS 20000000
#define FINE_SLICES_PER_DOUBLING 4096
// The intervals that a slice has in addition to its sums: runnable, running and waiting.
#define INTERVALS_BESIDES_SUMS 3
#define MAX_DOUBLINGS 20

// A thread was runnable from `began`, active from `ran`, and in `wait` from `slept` to `ended`.
// While it was active it ran for `cpu_ns`, had short waits, and otherwise waited for a CPU.
struct slice_header {
	u8 type, sum_count;
	// If true, `cpu_ns` lacks the time since the last scheduler tick.
	bool is_on_cpu;
	u32 pid, tid, timeslices;
	u64 began, ran, slept, ended;
	u64 cpu_ns, longest_delay_ns;
	struct wait wait;
};

struct sum {
	u64 ns;
	struct wait wait;
};

struct slice {
	u64 cpu_ns_before;
	// Whether user space has seen part of this slice in a listing. If so, the sums must not
	// change anymore.
	bool is_listed;
	// Whether the thread is quiet, which means one of many that idle in the same way
	// (../quiet_threads.py). If so, even long waits are summed, and only by kind.
	bool is_quiet;
	u64 sum_hashes[MAX_SUMS];
	// The remaining fields are the record that is sent to user space.
	struct slice_header header;
	struct sum sums[MAX_SUMS];
};

// What a thread or goroutine is working on, judging by the last message that it read (exchanges.h).
struct errand {
	// The request: the address of its socket, and its ID. Both are 0 if there is none.
	u64 socket, request;
	// The ID of the call, if that message was a response.
	u64 call;
};

struct thread {
	u32 pid, tid;
	u64 traced_since;
	// When the thread began to wait, and when it became runnable. Each is 0 while the thread is
	// in any other state.
	u64 slept, queued;
	u64 cpu_ns_when_listed;
	// The kind of wait that the thread was in at its last turn to be listed, and how many
	// consecutive readings have found it in a different kind.
	u64 usual_wait;
	u32 readings_elsewhere;
	// Whether the thread is on the timeline. The threads of servers that the user's targets
	// call never are.
	bool is_recorded;
	bool lacks_goroutines;
	bool reads_requests;
	// How many errands the thread has taken since it was last idle or handed one over.
	u32 new_errands;
	// When the thread last began an interruptible sleep, as an event loop does when it is idle.
	u64 last_blocked;
	// When the thread last read the response to a call that is not SAMPLED, or 0.
	u64 last_unsampled_response;
	struct errand errand;
	struct wait wait;
	struct slice slices[RESOLUTIONS];
};

struct {
	__uint(type, BPF_MAP_TYPE_TASK_STORAGE);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, int);
	__type(value, struct thread);
} threads SEC(".maps");

// ---- Slices ------------------------------------------------------------------------------------

static __always_inline void begin_slice(struct slice *slice, struct task_struct *task, u64 now)
{
	struct slice_header *header = &slice->header;

	slice->cpu_ns_before = task->se.sum_exec_runtime;
	header->sum_count = header->timeslices = header->ran = header->longest_delay_ns = 0;
	slice->is_listed = 0;
	// Set `began` last, because another CPU may be listing this slice right now. That listing
	// is ignored as long as it has the old `began`.
	barrier();
	header->began = now;
}

static __always_inline void complete_header(struct slice_header *header, struct thread *thread,
					    enum resolution resolution, struct task_struct *task,
					    u64 now)
{
	header->type = RECORD_COARSE_SLICE + resolution;
	header->pid = thread->pid;
	header->tid = thread->tid;
	header->is_on_cpu = !(thread->slept | thread->queued);
	header->slept = thread->slept ?: now;
	header->ended = now;
	header->cpu_ns = task->se.sum_exec_runtime - thread->slices[resolution].cpu_ns_before;
	header->wait = thread->wait;
}

static __always_inline u64 size_of_sums(struct slice_header *header)
{
	u64 count = header->sum_count;

	barrier_var(count);
	return (count < MAX_SUMS ? count : MAX_SUMS) * sizeof(struct sum);
}

static __always_inline bool is_wanted(struct thread *thread, enum resolution resolution,
				      struct settings *config)
{
	return resolution == COARSE ? thread->is_recorded : config->min_fine_slice_ns != 0;
}

static __always_inline void end_slice(struct thread *thread, enum resolution resolution,
				      struct task_struct *task, u64 now, struct settings *config)
{
	struct slice *slice = &thread->slices[resolution];

	if (is_wanted(thread, resolution, config)) {
		complete_header(&slice->header, thread, resolution, task, now);
		emit(&slice->header, sizeof(slice->header) + size_of_sums(&slice->header));
	}
	begin_slice(slice, task, now);
}

// This function is not static, so that it is verified only once, which makes loading much faster.
__noinline int add_to_sums(struct slice *slice, struct wait *wait, u64 ns)
{
	if (!slice || !wait)
		return 0;
	u64 with_object = wait->kind * HASH_FACTOR + wait->port, index;
	for (int word = 0; word < OBJECT_WORDS; word++)
		with_object = with_object * HASH_FACTOR + wait->object[word];
	u64 hash = with_object * HASH_FACTOR + wait->waker;
	if (slice->is_quiet)
		hash = with_object = wait->kind;

#pragma nounroll
	for (index = 0; index < MAX_SUMS - 1; index++) {
		if (index == SUMS_WITH_WAKER)
			hash = with_object;
		if (index == SUMS_WITH_OBJECT)
			hash = wait->kind;
		if (index >= slice->header.sum_count || slice->sum_hashes[index] == hash)
			break;
	}
	struct sum *sum = &slice->sums[index];
	if (index < slice->header.sum_count) {
		sum->ns += ns;
		return 0;
	}
	sum->ns = ns;
	sum->wait = *wait;
	if (index >= SUMS_WITH_WAKER || slice->is_quiet)
		sum->wait.waker = 0;
	if (index >= SUMS_WITH_OBJECT || slice->is_quiet)
		set_object(&sum->wait, ON_NOTHING, 0);
	if (index == MAX_SUMS - 1)
		sum->wait.sleep = SLEEP_UNKNOWN;
	slice->sum_hashes[index] = hash;
	slice->header.sum_count = index + 1;
	return 0;
}

static __always_inline u64 doubled(u64 ns, u32 times)
{
	return ns << (times < MAX_DOUBLINGS ? times : MAX_DOUBLINGS);
}

// Returns whether the wait that ends now should also end the slice. If so, it counts the slice
// toward the next doubling of the minimum.
static __always_inline bool claim_record(struct thread *thread, enum resolution resolution, u64 now,
					 struct settings *config)
{
	struct slice_header *header = &thread->slices[resolution].header;

	if (resolution == FINE) {
		u32 doublings = config->fine_slices / FINE_SLICES_PER_DOUBLING;

		if (now - header->began < doubled(config->min_fine_slice_ns, doublings))
			return 0;
		config->fine_slices++;
		return 1;
	}
	u32 doublings = config->coarse_intervals / config->intervals_per_doubling;
	u64 min_ns = doubled(MIN_EXACT_WAIT_NS, doublings);
	bool is_sync = thread->wait.syscall == __NR_fsync || thread->wait.syscall == __NR_fdatasync;

	if (is_sync && min_ns > MIN_SLOW_SYNC_NS)
		min_ns = MIN_SLOW_SYNC_NS;
	if (thread->slices[COARSE].is_quiet || thread->wait.sleep == SLEEP_PREEMPTED ||
	    now - thread->slept < min_ns)
		return 0;
	config->coarse_intervals += INTERVALS_BESIDES_SUMS + header->sum_count;
	return 1;
}

// Short waits are only summed, so the number of records does not grow with the context switches.
static __always_inline void end_wait(struct thread *thread, enum resolution resolution,
				     struct task_struct *task, u64 now, struct settings *config)
{
	struct slice *slice = &thread->slices[resolution];

	if (!is_wanted(thread, resolution, config))
		begin_slice(slice, task, now);
	else if (slice->is_listed || claim_record(thread, resolution, now, config))
		end_slice(thread, resolution, task, now, config);
	else if (thread->wait.sleep != SLEEP_PREEMPTED)
		add_to_sums(slice, &thread->wait, now - thread->slept);
}

// ---- Threads -----------------------------------------------------------------------------------

// Returns a thread's state, or null if the thread is untraced or its state predates the last pause.
static __always_inline struct thread *traced_thread(struct task_struct *task,
						    struct settings *config)
{
	struct thread *thread = bpf_task_storage_get(&threads, task, 0, 0);

	return thread && thread->traced_since >= config->threads_since ? thread : 0;
}

// Creates or resets a thread's state, assuming that the thread is running.
static __noinline struct thread *start_tracing(struct task_struct *task, struct settings *config)
{
	struct thread *thread = bpf_task_storage_get(&threads, task, 0, BPF_LOCAL_STORAGE_GET_F_CREATE);
	u64 now = bpf_ktime_get_ns();

	if (!thread)
		return 0;
	thread->pid = pid_of(task, config);
	thread->tid = tid_of(task, config);
	thread->slept = thread->queued = 0;
	begin_slice(&thread->slices[COARSE], task, now);
	begin_slice(&thread->slices[FINE], task, now);
	barrier();
	thread->traced_since = now;
	return thread;
}
