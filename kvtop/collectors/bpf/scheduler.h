// SPDX-License-Identifier: MIT OR GPL-2.0-only
//
// Reports when the threads of watched processes start, run, wait and exit. The records are mirrored
// in ../scheduler/records.py.

#pragma once

#include "common.h"
#include "waits.h"

// The sums of a slice get less specific as they run out: the first ones keep the waker and the
// object, the next ones the object, and the others only the kind of wait. The last one is unknown.
#define SUMS_WITH_WAKER 16
#define SUMS_WITH_OBJECT 22
#define MAX_SUMS 32
// A wait of this length ends a coarse slice, and so is exact. Between two readings, this minimum
// and that of fine slices double again and again as more is reported.
#define MIN_EXACT_WAIT_NS 250000
#define FINE_SLICES_PER_DOUBLING 4096
// Runnable, running and waiting.
#define INTERVALS_BESIDES_SUMS 3
#define MAX_DOUBLINGS 20
// A thread that has run for this long since it was listed does not have to wait for its turn.
#define MIN_CPU_NS_TO_LIST 20000000
#define MAX_COMMAND_BYTES 2048
#define HASH_FACTOR 0x9e3779b97f4a7c15

// A thread was runnable from `began`, active from `ran`, and in `wait` from `slept` to `ended`.
// While it was active it ran for `cpu_ns`, had short waits, and otherwise waited for a CPU.
struct slice_header {
	u8 type, sum_count;
	// If so, `cpu_ns` lacks the time since the last tick.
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
	// User space has seen a part of it, so its sums must not change anymore.
	bool is_listed;
	u64 sum_hashes[MAX_SUMS];
	// The record.
	struct slice_header header;
	struct sum sums[MAX_SUMS];
};

// What a thread or goroutine works on, going by the last message that it read (exchanges.h).
struct errand {
	// The request: the address of its socket, and its ID. Both are 0 if there is none.
	u64 socket, request;
	// The ID of the call, if that message was a response.
	u64 call;
};

struct thread {
	u32 pid, tid;
	u64 traced_since;
	// When its wait began, and when it became runnable. Each is 0 in any other state.
	u64 slept, queued;
	u64 cpu_ns_when_listed;
	// Whether it is on the timeline. The threads of followed servers never are.
	bool is_recorded;
	bool lacks_goroutines;
	bool reads_requests;
	// How many errands it has taken since it was last idle, or gave one away.
	u32 new_errands;
	u64 last_blocked;
	struct errand errand;
	struct wait wait;
	struct slice slices[RESOLUTIONS];
};

struct life_event {
	u32 type, pid, tid;
	union {
		u32 creator, wait_status;
	};
	u64 time;
	char name[TASK_COMM_LEN];
};

struct exec_event {
	struct life_event event;
	char command[MAX_COMMAND_BYTES];
};

struct {
	__uint(type, BPF_MAP_TYPE_TASK_STORAGE);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, int);
	__type(value, struct thread);
} threads SEC(".maps");

// It is too large for the stack.
MAP(exec_scratch, PERCPU_ARRAY, 1, u32, struct exec_event);

// ---- Slices ------------------------------------------------------------------------------------

static __always_inline void begin_slice(struct slice *slice, struct task_struct *task, u64 now)
{
	struct slice_header *header = &slice->header;

	slice->cpu_ns_before = task->se.sum_exec_runtime;
	header->sum_count = header->timeslices = header->ran = header->longest_delay_ns = 0;
	slice->is_listed = 0;
	// Last, because a listing may be reading along. It is ignored while it has the old value.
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

// It is global so that it is verified only once, which makes loading much faster.
__noinline int add_to_sums(struct slice *slice, struct wait *wait, u64 ns)
{
	if (!slice || !wait)
		return 0;
	u64 with_object = wait->kind * HASH_FACTOR + wait->port, index;
	for (int word = 0; word < OBJECT_WORDS; word++)
		with_object = with_object * HASH_FACTOR + wait->object[word];
	u64 hash = with_object * HASH_FACTOR + wait->waker;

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
	if (index >= SUMS_WITH_WAKER)
		sum->wait.waker = 0;
	if (index >= SUMS_WITH_OBJECT)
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

// Returns whether the wait that ends now also ends a slice, and counts that.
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
	if (thread->wait.sleep == SLEEP_PREEMPTED ||
	    now - thread->slept < doubled(MIN_EXACT_WAIT_NS, doublings))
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

// Returns null unless everything that a thread has done since tracing resumed is known.
static __always_inline struct thread *traced_thread(struct task_struct *task,
						    struct settings *config)
{
	struct thread *thread = bpf_task_storage_get(&threads, task, 0, 0);

	return thread && thread->traced_since >= config->threads_since ? thread : 0;
}

// The thread is taken to be running.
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

static __always_inline void end_slices(struct thread *thread, struct task_struct *task, u64 now,
				       struct settings *config)
{
	end_slice(thread, COARSE, task, now, config);
	end_slice(thread, FINE, task, now, config);
}

static __always_inline void count_timeslice(struct slice_header *header, u64 queued, u64 now)
{
	if (queued == header->began)
		header->ran = now;
	if (now - queued > header->longest_delay_ns)
		header->longest_delay_ns = now - queued;
	header->timeslices++;
}

static __always_inline void enter_cpu(struct thread *thread, struct task_struct *task, u64 now,
				      struct settings *config)
{
	u64 queued = thread->slept ?: thread->queued;

	if (!queued || queued > now)
		queued = now;
	count_timeslice(&thread->slices[COARSE].header, queued, now);
	count_timeslice(&thread->slices[FINE].header, queued, now);
	if (thread->slept) {  // It was preempted, or woken before it had left its CPU.
		thread->wait.sleep = SLEEP_PREEMPTED;
		end_wait(thread, COARSE, task, now, config);
		end_wait(thread, FINE, task, now, config);
	}
	thread->slept = thread->queued = 0;
}

// These are in exchanges.h.
static struct sock *socket_of_descriptor(u32 fd);
static void block_on_client(struct sock *sk, struct thread *thread, u64 now);

static __always_inline void leave_cpu(struct thread *thread, struct task_struct *task,
				      bool is_preempted, u64 now, struct settings *config)
{
	thread->wait = (struct wait){.sleep = SLEEP_PREEMPTED};
	if (!is_preempted) {
		describe_wait(&thread->wait, task, 1, config);
		thread->last_blocked = now;
		int fd = descriptor_without_room(&thread->wait);
		if (fd >= 0)
			block_on_client(socket_of_descriptor(fd), thread, now);
	}
	barrier();
	thread->slept = now;
	if (task->__state & TASK_DEAD)
		end_slices(thread, task, now, config);
}

SEC("tp_btf/sched_switch")
int switched(u64 *context)
{
	struct settings *config = enter_hook();
	bool is_preempted = (u8)context[0];
	struct task_struct *previous = (void *)context[1], *next = (void *)context[2];

	if (!config)
		return 0;
	struct thread *thread = traced_thread(previous, config);
	if (thread)
		leave_cpu(thread, previous, is_preempted, bpf_ktime_get_ns(), config);
	thread = traced_thread(next, config);
	if (thread)
		enter_cpu(thread, next, bpf_ktime_get_ns(), config);
	return 0;
}

// A thread that reads requests wakes an idle thread of a pool in order to give it one. If it has
// read several since, nobody knows which. A wait with a timeout may be one for Python's GIL.
static __always_inline void hand_over(struct thread *giver, struct thread *taker)
{
	struct wait *wait = &taker->wait;

	if (!giver || !giver->reads_requests || taker->reads_requests || giver->pid != taker->pid)
		return;
	if (wait->syscall != __NR_futex || wait->has_value || wait->has_timeout)
		return;
	taker->errand = (struct errand){};
	if (giver->new_errands == 1) {
		taker->errand.socket = giver->errand.socket;
		taker->errand.request = giver->errand.request;
	}
	giver->new_errands = 0;
}

SEC("tp_btf/sched_waking")
int waking(u64 *context)
{
	struct settings *config = enter_hook();
	struct task_struct *sleeper = (void *)context[0], *waker = bpf_get_current_task_btf();

	if (!config)
		return 0;
	struct thread *thread = traced_thread(sleeper, config);
	if (!thread || !thread->slept || thread->wait.sleep == SLEEP_PREEMPTED)
		return 0;
	u64 now = bpf_ktime_get_ns();
	if (wakes_on_purpose(waker, context)) {
		describe_waker(&thread->wait, sleeper, waker, config);
		if (thread->wait.syscall == __NR_futex)
			hand_over(traced_thread(waker, config), thread);
	}
	if (thread->wait.syscall != __NR_futex)
		thread->new_errands = 0;
	end_wait(thread, COARSE, sleeper, now, config);
	// A request does not wait for the client that happens to send the next one.
	if (waker->tgid != sleeper->tgid && !is_synchronizing(waker))
		thread->wait.waker = 0;
	end_wait(thread, FINE, sleeper, now, config);
	thread->queued = now;
	thread->slept = 0;
	return 0;
}

// ---- Life events -------------------------------------------------------------------------------

static __always_inline bool may_report_life_event(struct settings *config)
{
	struct counters *counts = only_entry(&counters);

	if (config->life_events_left > 0) {
		config->life_events_left--;
		return 1;
	}
	if (counts)
		counts->skipped_life_events++;
	return 0;
}

static __always_inline void describe_life_event(struct life_event *event, enum record_type type,
						struct thread *thread, u64 time)
{
	event->type = type;
	event->pid = thread->pid;
	event->tid = thread->tid;
	event->time = time;
	bpf_get_current_comm(event->name, sizeof(event->name));
}

SEC("tp_btf/sched_process_fork")
int forked(u64 *context)
{
	struct settings *config = only_entry(&settings);
	struct task_struct *creator = (void *)context[0], *task = (void *)context[1];

	if (!config)
		return 0;
	u32 parent = pid_of(creator, config), child = pid_of(task, config);
	u32 *parent_hop = bpf_map_lookup_elem(&watched, &parent);
	if (!parent_hop || !child || (*parent_hop == LAUNCHER && child == parent))
		return 0;
	u32 hop = *parent_hop == LAUNCHER ? 0 : *parent_hop;
	if (child != parent && bpf_map_update_elem(&watched, &child, &hop, BPF_ANY))
		return 0;
	struct thread *thread = start_tracing(task, config);
	if (!thread)
		return 0;
	thread->queued = thread->traced_since;
	if (hop || !may_report_life_event(config))
		return 0;
	thread->is_recorded = 1;
	struct life_event event = {.creator = tid_of(creator, config)};
	describe_life_event(&event, RECORD_FORK, thread, thread->traced_since);
	emit(&event, sizeof(event));
	return 0;
}

SEC("tp_btf/sched_process_exec")
int executed(u64 *context)
{
	struct settings *config = only_entry(&settings);
	struct exec_event *record = only_entry(&exec_scratch);
	struct task_struct *task = (void *)context[0];

	if (!config || !record)
		return 0;
	u32 pid = pid_of(task, config);
	u32 *hop = bpf_map_lookup_elem(&watched, &pid);
	if (!hop)
		return 0;
	u64 now = bpf_ktime_get_ns();
	struct thread *thread = bpf_task_storage_get(&threads, task, 0, 0);
	if (*hop == LAUNCHER && (thread = start_tracing(task, config))) {
		*hop = 0;
		thread->is_recorded = 1;
		now = thread->traced_since;
	}
	if (!thread || !thread->is_recorded)
		return 0;
	if (thread->tid != pid) {  // It has taken the place of the main thread.
		record->event.wait_status = 0;
		describe_life_event(&record->event, RECORD_EXIT, thread, now);
		emit(&record->event, sizeof(record->event));
		start_tracing(task, config);
	}
	if (!may_report_life_event(config))
		return 0;
	describe_life_event(&record->event, RECORD_EXEC, thread, now);
	u64 bytes = task->mm->arg_end - task->mm->arg_start;
	if (bytes > MAX_COMMAND_BYTES)
		bytes = MAX_COMMAND_BYTES;
	if (bpf_probe_read_user(record->command, bytes, (void *)task->mm->arg_start))
		bytes = 0;
	emit(record, sizeof(record->event) + bytes);
	return 0;
}

SEC("tp_btf/sched_process_exit")
int exited(u64 *context)
{
	struct settings *config = only_entry(&settings);
	struct task_struct *task = (void *)context[0];
	struct signal_struct *group = task->signal;

	if (!config)
		return 0;
	if (group->live.counter == 0) {
		u32 pid = pid_of(task, config);

		bpf_map_delete_elem(&watched, &pid);
	}
	struct thread *thread = bpf_task_storage_get(&threads, task, 0, 0);
	if (!thread)
		return 0;
	u64 now = bpf_ktime_get_ns();
	// A process runs a little longer, but the last reading may be taken before that.
	if (group->flags & SIGNAL_GROUP_EXIT && thread->traced_since >= config->threads_since)
		end_slice(thread, COARSE, task, now, config);
	if (!thread->is_recorded)
		return 0;
	struct life_event event = {.wait_status = task->exit_code};
	barrier_var(group);
	if (group->flags & SIGNAL_GROUP_EXIT)
		event.wait_status = group->group_exit_code;
	describe_life_event(&event, RECORD_EXIT, thread, now);
	emit(&event, sizeof(event));
	return 0;
}

// ---- Listing -----------------------------------------------------------------------------------

// Starts tracing a thread that may be in the middle of a wait.
static __always_inline struct thread *discover(struct task_struct *task, struct settings *config)
{
	struct thread *thread = start_tracing(task, config);

	if (!thread || BPF_CORE_READ_BITFIELD_PROBED(task, on_cpu) || thread->slept)
		return thread;
	thread->wait = (struct wait){};
	describe_wait(&thread->wait, task, 0, config);
	// The hooks know better if it has got a CPU meanwhile.
	if (!thread->slept && !thread->slices[COARSE].header.timeslices)
		thread->slept = thread->traced_since;
	return thread;
}

static __always_inline void list_slice(struct seq_file *output, struct thread *thread,
				       enum resolution resolution, struct task_struct *task)
{
	struct slice *slice = &thread->slices[resolution];
	char name[TASK_COMM_LEN] = {};
	u64 began = slice->header.began;

	slice->is_listed = 1;
	barrier();
	struct slice_header header = slice->header;
	header.began = began;
	complete_header(&header, thread, resolution, task, bpf_ktime_get_ns());
	bpf_core_read_str(name, sizeof(name), &task->comm);
	bpf_seq_write(output, name, sizeof(name));
	bpf_seq_write(output, &header, sizeof(header));
	bpf_seq_write(output, slice->sums, size_of_sums(&header));
}

// Runs for every thread at each reading. It finds the threads that no hook has seen, and writes the
// names of threads, each followed by its slice in progress.
SEC("iter/task")
int list_threads(struct bpf_iter__task *context)
{
	struct settings *config = only_entry(&settings);
	struct seq_file *output = context->meta->seq;
	struct task_struct *task = context->task;

	if (!config || !task || task->flags & PF_EXITING)
		return 0;
	u32 pid = pid_of(task, config);
	u32 *hop = bpf_map_lookup_elem(&watched, &pid);
	if (!hop || *hop == LAUNCHER)
		return 0;
	struct thread *thread = traced_thread(task, config) ?: discover(task, config);
	if (!thread)
		return 0;
	if (is_wanted(thread, FINE, config))
		list_slice(output, thread, FINE, task);
	u64 cpu_ns = task->se.sum_exec_runtime;
	bool is_busy = cpu_ns - thread->cpu_ns_when_listed >= MIN_CPU_NS_TO_LIST;
	if (*hop || (!is_busy && thread->tid % config->turns != config->turn))
		return 0;
	thread->is_recorded = 1;
	thread->cpu_ns_when_listed = cpu_ns;
	list_slice(output, thread, COARSE, task);
	return 0;
}
