// SPDX-License-Identifier: MIT OR GPL-2.0-only
//
// Describes what a thread waits for, and who ends the wait. This file only collects the facts. They
// are classified in ../scheduler/waits.py, which mirrors `struct wait`.

#pragma once

#include "common.h"

#define NO_SYSCALL 0xffff
#define DNS_PORT 53
// A poll() on more files than this is an event loop, not a wait for one particular thing.
#define MAX_POLLED_FILES 2
#define GLIBC_MUTEX_CONTENDED 2
#define FUTEX_COMMAND_MASK 0x7f
#define FUTEX_WAIT 0
#define PID_MAX_LIMIT (1u << 22)
// A sleep duration that is computed from a deadline is rounded to a multiple of this, so that
// repeats of the same sleep compare equal.
#define DEADLINE_PRECISION_NS 100000

enum sleep {
	SLEEP_UNKNOWN,
	SLEEP_INTERRUPTIBLE,
	SLEEP_IO,
	SLEEP_UNINTERRUPTIBLE,
	SLEEP_STOPPED,
	SLEEP_PREEMPTED,
};

enum file_kind {
	FILE_NONE,
	FILE_REGULAR,
	FILE_DEVICE,
	FILE_PIPE,
	FILE_CHILD_PIPE,
	FILE_SOCKET,
	FILE_IDLE_CONNECTION,
	FILE_AWAITED_CONNECTION,
	FILE_UNIX_CONNECTION,
};

enum object_type { ON_NOTHING, ON_FUTEX, ON_CHILD, ON_TIMER, ON_FILE, ON_IPV4, ON_IPV6, ON_PATH };

#define OBJECT_WORDS 6

struct wait {
	union {
		struct {
			u16 syscall;
			u8 sleep, file;
			// Only the parts of the arguments that classify the wait are kept, so that
			// waits of the same kind compare equal.
			u16 second_argument;
			// Whether a futex has the value of a contended mutex, or select() has files
			// to watch.
			bool has_value;
			bool has_timeout;
		};
		u64 kind;
	};
	u32 waker;
	u16 object_type, port;
	// What is awaited: a number, an address or a name, depending on `object_type`.
	u64 object[OBJECT_WORDS];
};

static __always_inline void set_object(struct wait *wait, enum object_type type, u64 number)
{
	__builtin_memset(wait->object, 0, sizeof(wait->object));
	wait->object_type = number ? type : ON_NOTHING;
	wait->object[0] = number;
	wait->port = 0;
}

static __always_inline bool has_children(struct task_struct *task)
{
	return task->children.next != &task->children;
}

// Returns the PID of the thread's child process, or 0 unless it has exactly one.
static __always_inline u32 only_child(struct task_struct *task, struct settings *config)
{
	void *first = BPF_CORE_READ(task, children.next);

	if (!has_children(task) || first != BPF_CORE_READ(task, children.prev))
		return 0;
	struct task_struct *child = first - bpf_core_field_offset(task->sibling);
	if (!config->pid_namespace)
		return BPF_CORE_READ(child, tgid);
	return id_in_namespace(BPF_CORE_READ(child, thread_pid), config->pid_namespace);
}

static __always_inline void describe_unix_socket(struct wait *wait, struct unix_sock *local)
{
	struct unix_sock *peer = (void *)BPF_CORE_READ(local, peer);
	struct unix_address *address = BPF_CORE_READ(peer, addr);

	if (!address)
		return;  // socketpair()
	wait->file = FILE_UNIX_CONNECTION;
	wait->object_type = ON_PATH;
	u64 bytes = BPF_CORE_READ(address, len) - sizeof(u16);
	if (bytes > sizeof(wait->object))
		bytes = sizeof(wait->object);
	bpf_core_read(wait->object, bytes, &address->name[0].sun_path);
}

// Returns whether a TCP socket has sent data more recently than it has received any. The times are
// in jiffies, and a tie counts as having sent last.
static __always_inline bool has_sent_last(struct sock *sk)
{
	u32 sent = BPF_CORE_READ((struct tcp_sock *)sk, lsndtime);
	u32 received = BPF_CORE_READ((struct inet_connection_sock *)sk, icsk_ack.lrcvtime);

	return (int)(sent - received) >= 0 && BPF_CORE_READ((struct tcp_sock *)sk, data_segs_out);
}

// A server binds its UDP socket explicitly, whereas a client's socket gets its port by sending.
static __always_inline bool is_udp_client(struct socket *socket, struct sock *sk)
{
	u8 bound = SOCK_BINDADDR_LOCK | SOCK_BINDPORT_LOCK;

	return BPF_CORE_READ(socket, type) == SOCK_DGRAM && BPF_CORE_READ(sk, __sk_common.skc_num) &&
	       !(BPF_CORE_READ_BITFIELD_PROBED(sk, sk_userlocks) & bound);
}

// The addresses of a server's clients are never read.
static __always_inline void describe_socket(struct wait *wait, struct socket *socket)
{
	struct sock *sk = transport_socket(BPF_CORE_READ(socket, sk));
	u16 family = BPF_CORE_READ(sk, __sk_common.skc_family);

	wait->file = FILE_SOCKET;
	if (is_accepted(sk, family))
		return;
	if (family == AF_UNIX)
		describe_unix_socket(wait, (void *)sk);
	if (family != AF_INET && family != AF_INET6)
		return;
	wait->port = read_peer(sk, family, wait->object);
	if (!wait->port) {
		if (is_udp_client(socket, sk)) {
			wait->file = FILE_AWAITED_CONNECTION;
			wait->object_type = ON_NOTHING;
		}
		return;
	}
	wait->object_type = family == AF_INET ? ON_IPV4 : ON_IPV6;
	bool is_stream = BPF_CORE_READ(socket, type) == SOCK_STREAM;
	bool is_awaited = is_stream ? has_sent_last(sk) :
				      wait->port == DNS_PORT || is_udp_client(socket, sk);
	wait->file = is_awaited ? FILE_AWAITED_CONNECTION : FILE_IDLE_CONNECTION;
}

static __always_inline void describe_file(struct wait *wait, struct task_struct *task, u32 fd)
{
	struct file *file = file_of_descriptor(task, fd);

	if (!file)
		return;
	wait->object_type = ON_FILE;
	switch (BPF_CORE_READ(file, f_inode, i_mode) & S_IFMT) {
	case S_IFSOCK:
		describe_socket(wait, BPF_CORE_READ(file, private_data));
		return;
	case S_IFIFO:
		wait->file = has_children(task) ? FILE_CHILD_PIPE : FILE_PIPE;
		break;
	case S_IFREG:
	case S_IFDIR:
		wait->file = FILE_REGULAR;
		break;
	default:
		wait->file = FILE_DEVICE;
	}
	const void *name = BPF_CORE_READ(file, f_path.dentry, d_name.name);
	bpf_probe_read_kernel_str(wait->object, sizeof(wait->object), name);
}

// Returns the duration of the current thread's sleep, or 0 if it is unknown.
static __always_inline u64 requested_sleep_ns(struct pt_regs *registers)
{
	bool has_clock = registers->SYSCALL_NUMBER == __NR_clock_nanosleep;
	u64 first = registers->ARGUMENT_1, third = registers->ARGUMENT_3;
	struct {
		u64 seconds, nanoseconds;
	} time = {};

	bpf_probe_read_user(&time, sizeof(time), (void *)(has_clock ? third : first));
	u64 ns = time.seconds * 1000000000 + time.nanoseconds;
	if (!has_clock || !(registers->ARGUMENT_2 & TIMER_ABSTIME))
		return ns;
	u64 now = bpf_ktime_get_ns();
	if (first != CLOCK_MONOTONIC || ns < now)
		return 0;
	ns += DEADLINE_PRECISION_NS - now;
	return ns - ns % DEADLINE_PRECISION_NS;
}

// Returns whether a cgroup has frozen the task, as "docker pause" does. The cgroup v1 freezer sets
// TASK_FROZEN since Linux 6.1, and v2 sets the `frozen` flag. A parent in vfork() has that flag
// too, but its sleep is not interruptible.
static __always_inline bool is_frozen(struct task_struct *task)
{
	return task->__state & TASK_FROZEN ||
	       (task->__state & TASK_INTERRUPTIBLE && bpf_core_field_exists(task->frozen) &&
		BPF_CORE_READ_BITFIELD_PROBED(task, frozen));
}

static __always_inline enum sleep sleep_of(struct task_struct *task)
{
	u32 state = task->__state;

	if (state & TASK_STOPPED_OR_TRACED || is_frozen(task))
		return SLEEP_STOPPED;
	if (state & TASK_INTERRUPTIBLE)
		return SLEEP_INTERRUPTIBLE;
	if (!(state & TASK_UNINTERRUPTIBLE))
		return SLEEP_PREEMPTED;
	return BPF_CORE_READ_BITFIELD_PROBED(task, in_iowait) ? SLEEP_IO : SLEEP_UNINTERRUPTIBLE;
}

// Mirrors _is_contended_mutex() in ../blocking_calls.py, which explains the conditions.
static __always_inline bool is_contended_mutex(u64 address, u32 command, u32 value)
{
	if (command != FUTEX_WAIT)
		return value == GLIBC_MUTEX_CONTENDED;
	if (value == GLIBC_MUTEX_CONTENDED)
		return address % 8 == 0;
	return value - (1u << 31) - 1 < PID_MAX_LIMIT - 1 || value - (1u << 30) - 1 < PID_MAX_LIMIT - 1;
}

// Mirrors joined_in_musl() in ../../runtimes/pthreads.py.
static __always_inline bool joins_in_musl(u64 futex)
{
	u64 pthread = futex - MUSL_DETACH_STATE_OFFSET, words[2] = {};

	bpf_probe_read_user(words, sizeof(words), (void *)pthread);
	return words[0] == pthread && words[1] != pthread;
}

static __always_inline void describe_futex(struct wait *wait, struct pt_regs *registers,
					   bool is_current)
{
	u64 address = registers->ARGUMENT_1;
	u32 command = registers->ARGUMENT_2 & FUTEX_COMMAND_MASK, value = registers->ARGUMENT_3;

	wait->second_argument = registers->ARGUMENT_2;
	wait->has_value = is_contended_mutex(address, command, value);
	wait->has_timeout = registers->ARGUMENT_4 != 0;
	set_object(wait, ON_FUTEX, address);
	// musl's pthread_join() passes the same futex arguments as a contended glibc mutex.
	if (!wait->has_value || command != FUTEX_WAIT || value != GLIBC_MUTEX_CONTENDED)
		return;
	if (is_current)
		wait->has_value = !joins_in_musl(address);
	else
		wait->sleep = SLEEP_UNKNOWN;  // Leave it to kvtop's samplers.
}

// Fills in `wait`, which must be zeroed. User memory can be read only if `is_current`.
static __always_inline void describe_wait(struct wait *wait, struct task_struct *task,
					  bool is_current, struct settings *config)
{
	struct pt_regs *registers = user_registers(task);
	int fd = -1;

	wait->sleep = sleep_of(task);
	if (wait->sleep == SLEEP_PREEMPTED || wait->sleep == SLEEP_STOPPED)
		return;
	// A 32-bit program numbers its system calls differently.
	wait->syscall = IS_32_BIT(task) ? NO_SYSCALL : registers->SYSCALL_NUMBER;
	switch (wait->syscall) {
	case __NR_futex:
		describe_futex(wait, registers, is_current);
		return;
	case __NR_nanosleep:
	case __NR_clock_nanosleep:
		if (is_current)
			set_object(wait, ON_TIMER, requested_sleep_ns(registers));
		return;
	case __NR_wait4:
	case __NR_waitid:
		set_object(wait, ON_CHILD, only_child(task, config));
		return;
	case __NR_select:
	case __NR_pselect6:
		wait->has_value = registers->ARGUMENT_1 != 0;
		return;
	case __NR_poll:
	case __NR_ppoll:
		if (registers->ARGUMENT_2 == 0 || registers->ARGUMENT_2 > MAX_POLLED_FILES)
			return;
		wait->second_argument = registers->ARGUMENT_2;
		if (is_current &&
		    bpf_probe_read_user(&fd, sizeof(fd), (void *)registers->ARGUMENT_1) == 0)
			break;
		wait->sleep = SLEEP_UNKNOWN;  // Leave it to kvtop's samplers.
		return;
	case __NR_fcntl:
		wait->second_argument = registers->ARGUMENT_2;
		__attribute__((fallthrough));
	case __NR_flock:
	case __NR_read:
	case __NR_readv:
	case __NR_pread64:
	case __NR_preadv:
	case __NR_getdents64:
	case __NR_recvfrom:
	case __NR_recvmsg:
	case __NR_recvmmsg:
	case __NR_connect:
	case __NR_write:
	case __NR_writev:
	case __NR_pwrite64:
	case __NR_pwritev:
	case __NR_sendto:
	case __NR_sendmsg:
	case __NR_sendmmsg:
	case __NR_sendfile:
	case __NR_fsync:
	case __NR_fdatasync:
	case __NR_sync_file_range:
		fd = registers->ARGUMENT_1;
		break;
	default:
		return;
	}
	describe_file(wait, task, fd);
}

// Returns the descriptor of the socket that the current thread is waiting to write to, or -1. Only
// interruptible sleeps count, because a write that waits for the disk or a lock is uninterruptible.
static __always_inline int descriptor_without_room(struct wait *wait)
{
	if (wait->file != FILE_SOCKET || wait->sleep != SLEEP_INTERRUPTIBLE)
		return -1;
	struct pt_regs *registers = user_registers(bpf_get_current_task_btf());
	u64 argument = BPF_CORE_READ(registers, ARGUMENT_1);
	struct {
		int fd;
		short events;
	} polled = {};

	switch (wait->syscall) {
	case __NR_write:
	case __NR_writev:
	case __NR_sendto:
	case __NR_sendmsg:
	case __NR_sendfile:
		return argument;
	case __NR_poll:
	case __NR_ppoll:
		// A write with a timeout first polls for POLLOUT.
		bpf_probe_read_user(&polled, sizeof(polled), (void *)argument);
		return polled.events & POLLOUT ? polled.fd : -1;
	}
	return -1;
}

// Returns whether the current thread itself causes a wakeup. A timer or a device wakes a thread
// from an interrupt, in which the current thread is a bystander. An interrupt of user code is
// recognized by its negative system call number. Other interrupts and softirqs run on a separate
// stack, so the hook's `context` then lies outside the thread's kernel stack.
static __always_inline bool wakes_on_purpose(struct task_struct *waker, void *context)
{
	struct pt_regs *registers = user_registers(waker);

	if (waker->flags & PF_KTHREAD)
		return 0;
	if ((long)registers->SYSCALL_NUMBER < 0 && !(waker->flags & PF_EXITING))
		return 0;
	return context > waker->stack && context < (void *)registers;
}

// Returns whether the waker releases a lock or sends a signal, as opposed to sending data.
static __always_inline bool is_synchronizing(struct task_struct *waker)
{
	if (IS_32_BIT(waker))
		return 0;
	switch (user_registers(waker)->SYSCALL_NUMBER) {
	case __NR_futex:
	case __NR_semop:
	case __NR_semtimedop:
	case __NR_kill:
	case __NR_tgkill:
		return 1;
	}
	return 0;
}

// Marks an epoll wait as a wait for a timer if it lasted until its timeout. Packets and timers both
// wake a thread from an interrupt, so only the duration can distinguish them. Other system calls
// keep their timeout in the sleeper's memory, which cannot be read here.
static __always_inline void describe_timeout(struct wait *wait, struct task_struct *sleeper,
					     u64 waited_ns)
{
	if (wait->syscall != __NR_epoll_wait && wait->syscall != __NR_epoll_pwait)
		return;
	int timeout_ms = user_registers(sleeper)->ARGUMENT_4;

	if (timeout_ms > 0 && waited_ns + DEADLINE_PRECISION_NS >= timeout_ms * 1000000ull)
		set_object(wait, ON_TIMER, timeout_ms * 1000000ull);
}

static __always_inline bool may_wait_for_child(struct wait *wait)
{
	switch (wait->syscall) {
	case __NR_wait4:
	case __NR_waitid:
	case __NR_vfork:
	case __NR_clone:
	case __NR_clone3:
		return 1;
	}
	return wait->file == FILE_CHILD_PIPE;
}

static __always_inline void describe_waker(struct wait *wait, struct task_struct *sleeper,
					   struct task_struct *waker, struct settings *config)
{
	wait->waker = tid_of(waker, config);
	if (wait->file == FILE_CHILD_PIPE && waker->tgid == sleeper->tgid)
		wait->file = FILE_PIPE;
	else if (may_wait_for_child(wait) && waker->real_parent->tgid == sleeper->tgid)
		set_object(wait, ON_CHILD, pid_of(waker, config));
}
