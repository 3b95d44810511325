// SPDX-License-Identifier: MIT OR GPL-2.0-only
//
// Reports when the threads of watched processes start, run, wait and exit. The records are mirrored
// in ../scheduler/records.py.

#pragma once

#include "common.h"
#include "exchanges.h"
#include "threads.h"
#include "waits.h"

// A thread that has used this much CPU time since it was last listed is listed before its turn.
#define MIN_CPU_NS_TO_LIST 20000000
// A quiet thread is listed before its turn if this many consecutive readings find it in a different
// kind of wait than usual. A single reading could be chance.
#define MIN_READINGS_ELSEWHERE 2
#define MAX_COMMAND_BYTES 2048

struct life_event {
	u32 type, pid, tid;
	union {
		u32 creator, wait_status;
	};
	u64 time;
	char name[TASK_COMM_LEN];
	// The real user and group. User space may be too late to look them up in /proc.
	u32 uid, gid;
};

struct exec_event {
	struct life_event event;
	char command[MAX_COMMAND_BYTES];
};

// An exec_event is too large for the stack.
MAP(exec_scratch, PERCPU_ARRAY, 1, u32, struct exec_event);

// The TIDs of the quiet threads, which user space chooses (../quiet_threads.py).
MAP(quiet, HASH, 20000, u32, u32);

// ---- Context switches and wakeups ---------------------------------------------------------------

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

static __always_inline void leave_cpu(struct thread *thread, struct task_struct *task,
				      bool is_preempted, u64 now, struct settings *config)
{
	thread->wait = (struct wait){.sleep = SLEEP_PREEMPTED};
	if (!is_preempted) {
		describe_wait(&thread->wait, task, 1, config);
		// A preemption on the return to user mode also gets here, and so does a page fault.
		if (task->__state & TASK_INTERRUPTIBLE)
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
	TIME_THIS_HOOK();
	struct settings *config = only_entry(&settings);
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

// Passes a request on to a worker. A thread that reads requests is assumed to wake an idle thread
// of a pool in order to give it one. If the giver has read several requests since it was last idle
// or handed one over, the worker's request is unknown. Waits with a timeout are ignored, because
// they may be waits for Python's GIL.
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
	TIME_THIS_HOOK();
	struct settings *config = only_entry(&settings);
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
	// For fine slices, drop a waker that only sent data from another process. A request does
	// not wait for the client that happens to send the next request.
	if (waker->tgid != sleeper->tgid && !is_synchronizing(waker))
		thread->wait.waker = 0;
	// Only fine slices get the timeout. In a coarse slice, each distinct timeout would use up
	// one of the sums.
	if (!thread->wait.waker)
		describe_timeout(&thread->wait, sleeper, now - thread->slept);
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
	u64 ids = bpf_get_current_uid_gid();
	event->uid = ids;
	event->gid = ids >> 32;
}

// The real user of each watched process, and the flag HAS_GAINED_ACCESS. An entry outlasts its
// process, so that user space can judge a brief child whenever any source reports its data.
MAP(privileges, LRU_HASH, 16384, u32, u64);
#define HAS_GAINED_ACCESS (1ull << 32)
// CAP_NET_BIND_SERVICE, CAP_IPC_LOCK, CAP_SYS_NICE and CAP_SYS_RESOURCE.
#define CAPABILITIES_WITHOUT_ACCESS (1ull << 10 | 1ull << 14 | 1ull << 23 | 1ull << 24)

// Stores the current user for a process. It keeps the flag of `flag_from`: itself, or its parent.
static __always_inline void note_privileges(u32 pid, u32 flag_from, bool gains_access)
{
	u64 *earlier = bpf_map_lookup_elem(&privileges, &flag_from);
	u64 entry = (u32)bpf_get_current_uid_gid();

	if (gains_access || (earlier && *earlier & HAS_GAINED_ACCESS))
		entry |= HAS_GAINED_ACCESS;
	bpf_map_update_elem(&privileges, &pid, &entry, BPF_ANY);
}

// Returns whether an ordinary user has just executed a program that may read more than that user.
// It mirrors `has_gained_access` in ../../linux/credentials.py.
static __always_inline bool has_gained_access(struct task_struct *task, struct linux_binprm *program)
{
	const struct cred *cred = task->cred;
	u64 permitted;

	if (!BPF_CORE_READ_BITFIELD_PROBED(program, secureexec) || !cred->uid.val)
		return 0;
	if (cred->uid.val != cred->euid.val || cred->gid.val != cred->egid.val)
		return 1;
	bpf_core_read(&permitted, sizeof(permitted), &cred->cap_permitted);
	return permitted & ~CAPABILITIES_WITHOUT_ACCESS;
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
	if (child != parent)
		note_privileges(child, parent, 0);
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
	note_privileges(pid, pid, has_gained_access(task, (void *)context[2]));
	u64 now = bpf_ktime_get_ns();
	struct thread *thread = bpf_task_storage_get(&threads, task, 0, 0);
	if (*hop == LAUNCHER && (thread = start_tracing(task, config))) {
		*hop = 0;
		thread->is_recorded = 1;
		now = thread->traced_since;
	}
	if (!thread || !thread->is_recorded)
		return 0;
	if (thread->tid != pid) {  // execve() has made this thread the main thread.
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

		if (!bpf_map_delete_elem(&watched, &pid))
			note_privileges(pid, pid, 0);
	}
	struct thread *thread = bpf_task_storage_get(&threads, task, 0, 0);
	if (!thread)
		return 0;
	u64 now = bpf_ktime_get_ns();
	// End the slice now. The process runs a little longer, but the last reading may come first.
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
	// If the thread has run meanwhile, the hooks have more accurate state, so keep that.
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

static __always_inline bool is_due(struct thread *thread, u64 cpu_ns, struct settings *config)
{
	u32 tid = thread->tid;
	bool is_quiet = bpf_map_lookup_elem(&quiet, &tid);
	bool is_its_turn = (tid + config->turn) % (is_quiet ? config->quiet_turns : config->turns) == 0;

	thread->slices[COARSE].is_quiet = is_quiet;
	if (is_its_turn || !is_quiet)
		thread->usual_wait = thread->wait.kind;
	if (thread->wait.kind == thread->usual_wait)
		thread->readings_elsewhere = 0;
	else
		thread->readings_elsewhere++;
	return is_its_turn || thread->readings_elsewhere >= MIN_READINGS_ELSEWHERE ||
	       cpu_ns - thread->cpu_ns_when_listed >= MIN_CPU_NS_TO_LIST;
}

// Runs for every thread at each reading. It starts tracing the threads that no hook has seen, and
// writes the slices in progress that are due, each preceded by its thread's name.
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
	if (*hop || !is_due(thread, cpu_ns, config))
		return 0;
	thread->is_recorded = 1;
	thread->cpu_ns_when_listed = cpu_ns;
	list_slice(output, thread, COARSE, task);
	return 0;
}
