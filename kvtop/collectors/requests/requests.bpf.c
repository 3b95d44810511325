// SPDX-License-Identifier: MIT OR GPL-2.0-only
//
// Times the exchanges on the stream sockets of watched processes, and records what their threads
// did meanwhile. docs/internals/requests.md explains the design; `make bpf` compiles this file.
//
// The program knows no protocol. An exchange begins with data in one direction, and ends with the
// first data in the other. On an accepted socket that is a request which the process serves; on a
// connected socket it is a call to another server.
//
// It needs Linux 5.15 with BTF, on x86-64. The structs that user space reads are mirrored in
// records.py.

#include <linux/bpf.h>

#include <asm/unistd.h>
#include <bpf/bpf_core_read.h>
#include <bpf/bpf_helpers.h>

typedef __u8 u8;
typedef __u16 u16;
typedef __u32 u32;
typedef __u64 u64;
typedef _Bool bool;

// The kernel's fields that are read. libbpf finds their offsets when it loads the program (CO-RE).
#pragma clang attribute push(__attribute__((preserve_access_index)), apply_to = record)
struct pt_regs {
	unsigned long di, si, r10, orig_ax;
};
struct sock_common {
	u32 skc_daddr;
	u16 skc_family, skc_num, skc_dport;
	struct in6_addr {
	} skc_v6_daddr;
};
struct sk_buff_head {
	u32 qlen;
};
struct sock {
	struct sock_common __sk_common;
	struct sk_buff_head sk_receive_queue;
	u32 sk_max_ack_backlog;
	struct socket *sk_socket;
};
struct tcp_sock {
	u32 rcv_nxt, copied_seq, write_seq;
};
struct unix_sock {
	void *addr;
	struct sock *peer;
};
struct socket {
	short type;
	struct sock *sk;
	struct file *file;
};
struct inode {
	u16 i_mode;
	unsigned long i_ino;
};
struct file {
	struct inode *f_inode;
	void *private_data;
};
struct fdtable {
	unsigned int max_fds;
	struct file **fd;
};
struct files_struct {
	struct fdtable *fdt;
};
struct ns_common {
	unsigned int inum;
};
struct pid_namespace {
	struct ns_common ns;
};
struct upid {
	int nr;
	struct pid_namespace *ns;
};
struct pid {
	unsigned int level;
	struct upid numbers[1];
};
typedef struct {
	int counter;
} atomic_t;
struct signal_struct {
	atomic_t live;
};
struct task_struct {
	int pid, tgid;
	unsigned int __state;
	unsigned int in_iowait : 1;
	u64 start_time;
	struct task_struct *group_leader;
	struct pid *thread_pid;
	struct files_struct *files;
	struct signal_struct *signal;
};
#pragma clang attribute pop

enum { AF_UNIX = 1, AF_INET = 2, AF_INET6 = 10 };
enum { SOCK_STREAM = 1, MSG_PEEK = 2, S_IFMT = 0170000, S_IFSOCK = 0140000 };
enum { TCP_FIN_WAIT1 = 4, TCP_CLOSE = 7, TCP_LAST_ACK = 9 };
enum { TASK_INTERRUPTIBLE = 1, TASK_UNINTERRUPTIBLE = 2, TASK_STOPPED_OR_TRACED = 4 | 8 };

#define MAX_PID_NAMESPACE_DEPTH 4
#define MSGHDR_IOV_OFFSET 16

// A FastCGI request has its URI after a few hundred bytes of other parameters.
#define MAX_HEAD_BYTES 512
// Servers that read a protocol header first have read no more than this before the body.
#define MAX_HEADER_BYTES 64
// Writes and packets that are this far apart belong to different messages.
#define MESSAGE_GAP_NS 1000000
// A request with more data is an upload, which is expected to arrive in parts.
#define MAX_SMALL_REQUEST_BYTES 1400
// Data that still arrives this long after the first read is a stream, or a long upload. Any longer,
// and it would be reported as unanswered (MIN_UNANSWERED_SECONDS).
#define MIN_STREAM_NS 500000000
// A connection that closes sooner after its last message was saying goodbye (COM_QUIT).
#define MIN_ABANDONED_NS 100000000

enum record_type { RECORD_REQUEST, RECORD_CALL, RECORD_SLICE };

enum exchange_flag {
	// The two sides did not take turns, so the times may belong to different requests.
	OUT_OF_TURN = 1,
	// The connection was closed without a response.
	ABANDONED = 2,
	// The client kept sending, so it may not be waiting for a response.
	STREAM = 4,
};

enum wait {
	WAIT_CPU,
	WAIT_DISK,
	WAIT_KERNEL,
	WAIT_LOCK,
	WAIT_FILE_LOCK,
	WAIT_SLEEP,
	WAIT_READ,
	WAIT_WRITE,
	WAIT_CHILD,
	WAIT_STOPPED,
	WAIT_IDLE,
	WAIT_KINDS,
};

// Written by user space.
struct settings {
	// When tracing last resumed. Older state is incomplete.
	u64 since;
	// An exchange of this duration or longer is always reported. The first value is for the
	// requests of the user's targets, the second for calls and for the servers that they reach.
	u64 keep_ns[2];
	u64 min_slice_ns;
	// The inode of kvtop's PID namespace, or 0 for the initial one.
	u32 pid_namespace;
	u32 max_hops;
};

struct counters {
	u64 hook_calls;
	u64 responses;  // by the processes that the user chose
	u64 lost_records;
};

// "Kernel TIDs" are those of the initial PID namespace. Other IDs are those that kvtop sees.
struct exchange {
	u32 type, pid;
	u32 first_kernel_tid, last_kernel_tid;
	// Equal for a call and for the request that it is at the other end.
	u64 message_id;
	u64 began;
	// When the process read the request, or the response to its call.
	u64 read;
	u64 ended;
	u64 keep_ns;
	u64 inode;
	u32 fd, bytes;
	u16 family, port;  // of the server
	u8 hop, flags;
	u16 head_bytes;
	u8 address[16];  // of the server, for calls
	char head[MAX_HEADER_BYTES + MAX_HEAD_BYTES];
};

// A thread ran from `began` to `slept`, except for `short_waits`. Then it waited until `woken`,
// and for a CPU until `ended`. A time that has not come yet is 0.
struct slice {
	u32 type, kernel_tid, pid, tid;
	u32 wait, waker_kernel_tid;
	u64 began, slept, woken, ended;
	u32 short_waits_ns[WAIT_KINDS];
};

struct connection {
	u64 inode;
	// When the oldest unread data arrived, and for TCP its sequence number.
	u64 arrived;
	u32 arrived_seq;
	u32 next_flags;
	u64 last_write;
};

#define MAP(name, kind, entries, key_type, value_type) \
	struct {                                       \
		__uint(type, BPF_MAP_TYPE_##kind);     \
		__uint(max_entries, entries);          \
		__type(key, key_type);                 \
		__type(value, value_type);             \
	} name SEC(".maps")

MAP(settings, ARRAY, 1, u32, struct settings);
MAP(counters, PERCPU_ARRAY, 1, u32, struct counters);
// From PID to hop: 0 for the user's targets, 1 for the servers that they call, and so on.
MAP(watched, HASH, 4096, u32, u32);
// From the message ID of a call in flight to the hop of whoever reads it.
MAP(calls, LRU_HASH, 8192, u64, u32);
// These two are keyed by the address of the socket.
MAP(connections, LRU_HASH, 65536, u64, struct connection);
MAP(pending, LRU_HASH, 8192, u64, struct exchange);
// An exchange is too large for the stack.
MAP(scratch, PERCPU_ARRAY, 1, u32, struct exchange);
// From kernel TID to the slice in progress.
MAP(threads, LRU_HASH, 16384, u32, struct slice);

struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, 1 << 23);
} records SEC(".maps");

static __always_inline void *only_entry(void *map)
{
	u32 zero = 0;

	return bpf_map_lookup_elem(map, &zero);
}

// Every hook starts with this. User space estimates the overhead from the count.
static __always_inline struct settings *enter_hook(void)
{
	struct counters *counts = only_entry(&counters);

	if (counts)
		counts->hook_calls++;
	return only_entry(&settings);
}

static __always_inline void emit(void *record, u64 size)
{
	if (bpf_ringbuf_output(&records, record, size, BPF_RB_NO_WAKEUP) == 0)
		return;
	struct counters *counts = only_entry(&counters);
	if (counts)
		counts->lost_records++;
}

// ---- Processes ---------------------------------------------------------------------------------

// Returns 0 for a thread that is invisible in that namespace.
static __noinline u32 id_in_namespace(struct pid *pid, u32 namespace)
{
	u32 deepest = BPF_CORE_READ(pid, level);
	void *numbers = __builtin_preserve_access_index(&pid->numbers);

	for (u32 level = 1; level <= MAX_PID_NAMESPACE_DEPTH && level <= deepest; level++) {
		struct upid *number = numbers + level * bpf_core_type_size(struct upid);

		if (BPF_CORE_READ(number, ns, ns.inum) == namespace)
			return BPF_CORE_READ(number, nr);
	}
	return 0;
}

static __always_inline u32 pid_of(struct task_struct *task, struct settings *config)
{
	if (!config->pid_namespace)
		return task->tgid;
	return id_in_namespace(BPF_CORE_READ(task, group_leader, thread_pid), config->pid_namespace);
}

static __always_inline u32 tid_of(struct task_struct *task, struct settings *config)
{
	if (!config->pid_namespace)
		return task->pid;
	return id_in_namespace(BPF_CORE_READ(task, thread_pid), config->pid_namespace);
}

static __always_inline struct pt_regs *user_registers(struct task_struct *task)
{
	return (struct pt_regs *)bpf_task_pt_regs(task);
}

// ---- Sockets -----------------------------------------------------------------------------------

// An accepted socket inherits its listener's backlog (TCP) or address (Unix).
static __always_inline bool is_accepted(struct sock *sk, u16 family)
{
	if (family == AF_UNIX)
		return BPF_CORE_READ((struct unix_sock *)sk, addr) != 0;
	return BPF_CORE_READ(sk, sk_max_ack_backlog) != 0;
}

static __always_inline struct connection *get_connection(struct sock *sk, bool create)
{
	struct connection *connection = bpf_map_lookup_elem(&connections, &sk);

	if (connection || !create)
		return connection;
	struct connection empty = {};
	bpf_map_update_elem(&connections, &sk, &empty, BPF_NOEXIST);
	return bpf_map_lookup_elem(&connections, &sk);
}

// One read or write on a stream socket, by the current thread.
struct transfer {
	struct sock *sk;
	struct pt_regs *registers;
	u64 now;
	// For a read, when the data reached the socket. Otherwise, or if that is unknown, `now`.
	u64 arrived;
	u32 bytes, pid, kernel_tid, hop;
	u16 family;
	bool is_read, is_server;
};

// TCP sequence numbers are random, and survive network address translation.
static __always_inline u64 message_id(struct transfer *transfer)
{
	struct tcp_sock *tcp = (void *)transfer->sk;
	struct unix_sock *local = (void *)transfer->sk;

	if (transfer->family == AF_UNIX)
		return transfer->is_server ? (u64)local : (u64)BPF_CORE_READ(local, peer);
	u32 end = transfer->is_read ? BPF_CORE_READ(tcp, copied_seq) : BPF_CORE_READ(tcp, write_seq);
	return end - transfer->bytes;
}

// Returns where the transferred data starts in user memory, and limits `bytes` to that buffer.
static __always_inline void *user_buffer(struct pt_regs *registers, u64 *bytes)
{
	void *argument = (void *)BPF_CORE_READ(registers, si);
	struct {
		void *base;
		u64 length;
	} first = {};

	switch (BPF_CORE_READ(registers, orig_ax)) {
	case __NR_read:
	case __NR_write:
	case __NR_recvfrom:
	case __NR_sendto:
		return argument;
	case __NR_recvmsg:
	case __NR_sendmsg:
		bpf_probe_read_user(&argument, sizeof(argument), argument + MSGHDR_IOV_OFFSET);
		__attribute__((fallthrough));
	case __NR_readv:
	case __NR_writev:
		bpf_probe_read_user(&first, sizeof(first), argument);
		if (*bytes > first.length)
			*bytes = first.length;
		return first.base;
	}
	return 0;
}

static __always_inline void append_head(struct exchange *exchange, struct transfer *transfer)
{
	u64 offset = exchange->head_bytes, bytes = transfer->bytes;

	if (offset > MAX_HEADER_BYTES)
		return;
	void *buffer = user_buffer(transfer->registers, &bytes);
	if (!buffer)
		return;
	// The barriers keep the bounds checks where the verifier can see them.
	barrier_var(offset);
	barrier_var(bytes);
	if (offset > MAX_HEADER_BYTES)
		return;
	if (bytes > MAX_HEAD_BYTES)
		bytes = MAX_HEAD_BYTES;
	if (bpf_probe_read_user(exchange->head + offset, bytes, buffer) == 0)
		exchange->head_bytes = offset + bytes;
}

static __always_inline void describe_server(struct exchange *exchange, struct transfer *transfer)
{
	struct sock *sk = transfer->sk;

	exchange->family = transfer->family;
	exchange->port = 0;
	if (transfer->family == AF_UNIX)
		return;
	if (transfer->is_server) {
		exchange->port = BPF_CORE_READ(sk, __sk_common.skc_num);
		return;
	}
	exchange->port = __builtin_bswap16(BPF_CORE_READ(sk, __sk_common.skc_dport));
	if (transfer->family == AF_INET)
		bpf_core_read(exchange->address, 4, &sk->__sk_common.skc_daddr);
	else if (bpf_core_field_exists(sk->__sk_common.skc_v6_daddr))
		bpf_core_read(exchange->address, 16, &sk->__sk_common.skc_v6_daddr);
}

static __always_inline void begin_exchange(struct transfer *transfer, struct connection *connection,
					   struct settings *config)
{
	struct exchange *exchange = only_entry(&scratch);
	struct pt_regs *registers = transfer->registers;
	struct sock *sk = transfer->sk;

	if (!exchange)
		return;
	exchange->type = transfer->is_server ? RECORD_REQUEST : RECORD_CALL;
	exchange->pid = transfer->pid;
	exchange->first_kernel_tid = exchange->last_kernel_tid = transfer->kernel_tid;
	exchange->message_id = message_id(transfer);
	exchange->began = transfer->arrived;
	exchange->read = transfer->now;
	exchange->ended = exchange->keep_ns = 0;
	exchange->inode = connection->inode;
	exchange->fd = BPF_CORE_READ(registers, di);
	exchange->bytes = transfer->bytes;
	exchange->hop = transfer->hop;
	exchange->flags = connection->next_flags;
	exchange->head_bytes = 0;
	connection->next_flags = 0;

	u32 next_hop = transfer->hop + 1;
	if (!transfer->is_server && next_hop <= config->max_hops)
		bpf_map_update_elem(&calls, &exchange->message_id, &next_hop, BPF_ANY);
	describe_server(exchange, transfer);
	append_head(exchange, transfer);
	bpf_map_update_elem(&pending, &sk, exchange, BPF_ANY);
}

static __always_inline void continue_exchange(struct exchange *exchange, struct transfer *transfer)
{
	bool is_new_message = transfer->is_read && transfer->arrived < transfer->now &&
			      transfer->arrived > exchange->read + MESSAGE_GAP_NS;

	if (is_new_message && exchange->bytes < MAX_SMALL_REQUEST_BYTES)
		exchange->flags |= OUT_OF_TURN;
	if (is_new_message && transfer->arrived > exchange->read + MIN_STREAM_NS)
		exchange->flags |= STREAM;
	// Only if no part is missing from the head so far.
	if (exchange->bytes == exchange->head_bytes)
		append_head(exchange, transfer);
	exchange->bytes += transfer->bytes;
}

// The chance of being reported is proportional to the duration: all slow exchanges are reported,
// and a sample of the others.
static __always_inline void report_exchange(struct exchange *exchange, struct settings *config)
{
	u64 keep_ns = config->keep_ns[exchange->type == RECORD_CALL || exchange->hop > 0];
	u64 size = __builtin_offsetof(struct exchange, head) + exchange->head_bytes;

	if (exchange->ended - exchange->began <= bpf_get_prandom_u32() % (keep_ns + 1))
		return;
	exchange->keep_ns = keep_ns;
	barrier_var(size);
	if (size <= sizeof(*exchange))
		emit(exchange, size);
}

static __always_inline void end_exchange(struct exchange *exchange, struct transfer *transfer,
					 struct settings *config)
{
	struct sock *sk = transfer->sk;

	exchange->last_kernel_tid = transfer->kernel_tid;
	// On loopback, a response can arrive before the call that sent the request has returned.
	exchange->ended = transfer->arrived > exchange->began ? transfer->arrived : transfer->now;
	if (!transfer->is_server) {
		exchange->read = transfer->now;
		bpf_map_delete_elem(&calls, &exchange->message_id);
	} else if (exchange->hop == 0) {
		struct counters *counts = only_entry(&counters);

		if (counts)
			counts->responses++;
	}
	report_exchange(exchange, config);
	bpf_map_delete_elem(&pending, &sk);
}

static __always_inline u64 take_arrival(struct transfer *transfer, struct connection *connection,
					struct settings *config)
{
	u64 arrived = connection->arrived;

	connection->arrived = 0;
	if (arrived < config->since || arrived > transfer->now)
		return transfer->now;
	// A read that reaches a FIN advances the sequence number by one more than its bytes.
	if (transfer->family != AF_UNIX && (u32)message_id(transfer) - connection->arrived_seq > 1)
		return transfer->now;
	return arrived;
}

// Starts watching the current process if it has just read a call of a watched one.
static __always_inline u32 *follow_call(struct transfer *transfer)
{
	u64 id = message_id(transfer);
	u32 *hop = bpf_map_lookup_elem(&calls, &id);

	if (hop && transfer->pid)
		bpf_map_update_elem(&watched, &transfer->pid, hop, BPF_NOEXIST);
	return transfer->pid ? hop : 0;
}

// Returns false unless the socket belongs to a server or to its client. That excludes socketpair().
static __always_inline bool identify_socket(struct transfer *transfer)
{
	struct sock *sk = transfer->sk;
	u16 family = BPF_CORE_READ(sk, __sk_common.skc_family);

	if (family != AF_UNIX && family != AF_INET && family != AF_INET6)
		return 0;
	transfer->family = family;
	transfer->is_server = is_accepted(sk, family);
	if (family != AF_UNIX || transfer->is_server)
		return 1;
	return is_accepted(BPF_CORE_READ((struct unix_sock *)sk, peer), AF_UNIX);
}

static __always_inline void advance_exchange(struct transfer *transfer, struct settings *config)
{
	struct sock *sk = transfer->sk;
	struct socket *socket = BPF_CORE_READ(sk, sk_socket);

	if (BPF_CORE_READ(socket, type) != SOCK_STREAM)
		return;
	struct connection *connection = get_connection(sk, 1);
	if (!connection)
		return;
	u64 inode = BPF_CORE_READ(socket, file, f_inode, i_ino);
	if (connection->inode != inode) {  // A new socket has the address of a closed one.
		connection->inode = inode;
		connection->next_flags = connection->last_write = 0;
	}
	transfer->now = bpf_ktime_get_ns();
	transfer->arrived = transfer->now;
	if (transfer->is_read)
		transfer->arrived = take_arrival(transfer, connection, config);

	struct exchange *exchange = bpf_map_lookup_elem(&pending, &sk);
	if (exchange && (exchange->inode != inode || exchange->read < config->since)) {
		bpf_map_delete_elem(&pending, &sk);
		exchange = 0;
	}
	bool is_request_data = transfer->is_read == transfer->is_server;
	if (is_request_data) {
		if (exchange)
			continue_exchange(exchange, transfer);
		else
			begin_exchange(transfer, connection, config);
		return;
	}
	if (exchange)
		end_exchange(exchange, transfer, config);
	else if (connection->last_write > config->since &&
		 transfer->now - connection->last_write > MESSAGE_GAP_NS)
		connection->next_flags |= OUT_OF_TURN;
	if (transfer->is_server)
		connection->last_write = transfer->now;
}

static __always_inline void on_transfer(struct sock *sk, u32 bytes, bool is_read,
					struct settings *config)
{
	struct task_struct *task = bpf_get_current_task_btf();
	struct transfer transfer = {
		.sk = sk,
		.bytes = bytes,
		.is_read = is_read,
		.pid = pid_of(task, config),
		.kernel_tid = task->pid,
	};
	u32 *hop = bpf_map_lookup_elem(&watched, &transfer.pid);

	if (!hop && (!is_read || !config->max_hops))
		return;
	if (!identify_socket(&transfer))
		return;
	if (!hop && transfer.is_server)
		hop = follow_call(&transfer);
	if (!hop)
		return;
	transfer.hop = *hop;
	transfer.registers = user_registers(task);
	advance_exchange(&transfer, config);
}

// Linux 6.3 and later: tracepoints that only socket operations pass.

// This also runs before accept(), so the time in the accept queue counts.
SEC("raw_tp/sk_data_ready")
int data_ready(struct bpf_raw_tracepoint_args *context)
{
	struct sock *sk = (void *)context->args[0];
	struct settings *config = enter_hook();
	u16 family = BPF_CORE_READ(sk, __sk_common.skc_family);

	if (!config || (family != AF_UNIX && family != AF_INET && family != AF_INET6))
		return 0;
	if (BPF_CORE_READ(sk, sk_receive_queue.qlen) != 1)
		return 0;  // Older data is still unread.
	struct connection *connection = get_connection(sk, is_accepted(sk, family));
	if (!connection)
		return 0;
	if (family != AF_UNIX) {
		u32 seq = BPF_CORE_READ((struct tcp_sock *)sk, copied_seq);

		if (connection->arrived > config->since && connection->arrived_seq == seq)
			return 0;  // TCP has appended the data to an unread buffer.
		connection->arrived_seq = seq;
	}
	connection->arrived = bpf_ktime_get_ns();
	return 0;
}

SEC("raw_tp/sock_recv_length")
int received(struct bpf_raw_tracepoint_args *context)
{
	struct settings *config = enter_hook();
	int bytes = context->args[1], flags = context->args[2];

	if (config && bytes > 0 && !(flags & MSG_PEEK))
		on_transfer((void *)context->args[0], bytes, 1, config);
	return 0;
}

SEC("raw_tp/sock_send_length")
int sent(struct bpf_raw_tracepoint_args *context)
{
	struct settings *config = enter_hook();
	int bytes = context->args[1];

	if (config && bytes > 0)
		on_transfer((void *)context->args[0], bytes, 0, config);
	return 0;
}

// Older kernels: every system call is inspected, and Unix sockets have no arrival time.

SEC("raw_tp/tcp_probe")
int tcp_segment(struct bpf_raw_tracepoint_args *context)
{
	struct sock *sk = (void *)context->args[0];
	u32 seq = BPF_CORE_READ((struct tcp_sock *)sk, copied_seq);

	if (!enter_hook() || seq != BPF_CORE_READ((struct tcp_sock *)sk, rcv_nxt))
		return 0;  // Older data is still unread.
	// The segment may be a bare ACK. Then the next one overwrites the time.
	struct connection *connection = get_connection(sk, is_accepted(sk, AF_INET));
	if (connection) {
		connection->arrived = bpf_ktime_get_ns();
		connection->arrived_seq = seq;
	}
	return 0;
}

static __always_inline struct sock *socket_of_descriptor(u32 fd)
{
	struct task_struct *task = bpf_get_current_task_btf();
	struct fdtable *table = BPF_CORE_READ(task, files, fdt);
	struct file *file = 0;

	if (fd >= BPF_CORE_READ(table, max_fds))
		return 0;
	bpf_probe_read_kernel(&file, sizeof(file), BPF_CORE_READ(table, fd) + fd);
	if ((BPF_CORE_READ(file, f_inode, i_mode) & S_IFMT) != S_IFSOCK)
		return 0;
	struct socket *socket = BPF_CORE_READ(file, private_data);
	return BPF_CORE_READ(socket, sk);
}

SEC("raw_tp/sys_exit")
int syscall_exit(struct bpf_raw_tracepoint_args *context)
{
	struct settings *config = enter_hook();
	struct pt_regs *registers = (void *)context->args[0];
	long bytes = context->args[1];
	bool is_read = 1;

	if (!config || bytes <= 0)
		return 0;
	switch (BPF_CORE_READ(registers, orig_ax)) {
	case __NR_recvfrom:
		if (BPF_CORE_READ(registers, r10) & MSG_PEEK)
			return 0;
		break;
	case __NR_read:
	case __NR_readv:
	case __NR_recvmsg:
		break;
	case __NR_write:
	case __NR_writev:
	case __NR_sendto:
	case __NR_sendmsg:
	case __NR_sendfile:
		is_read = 0;
		break;
	default:
		return 0;
	}
	struct sock *sk = socket_of_descriptor(BPF_CORE_READ(registers, di));
	if (sk)
		on_transfer(sk, bytes, is_read, config);
	return 0;
}

// A client that shuts down only its own direction (CLOSE_WAIT) may still get a response.
SEC("raw_tp/inet_sock_set_state")
int state_changed(struct bpf_raw_tracepoint_args *context)
{
	struct sock *sk = (void *)context->args[0];
	struct settings *config = enter_hook();
	int state = context->args[2];

	if (!config || (state != TCP_FIN_WAIT1 && state != TCP_LAST_ACK && state != TCP_CLOSE))
		return 0;
	struct exchange *exchange = bpf_map_lookup_elem(&pending, &sk);
	if (!exchange)
		return 0;
	exchange->ended = bpf_ktime_get_ns();
	exchange->flags |= ABANDONED;
	if (exchange->read >= config->since && exchange->ended - exchange->began >= MIN_ABANDONED_NS)
		report_exchange(exchange, config);
	bpf_map_delete_elem(&pending, &sk);
	return 0;
}

// ---- Threads -----------------------------------------------------------------------------------

// Classifies an interruptible wait by the system call that the thread is in.
static __always_inline enum wait wait_in_syscall(struct task_struct *task)
{
	struct pt_regs *registers = user_registers(task);

	switch (BPF_CORE_READ(registers, orig_ax)) {
	case __NR_futex:
	case __NR_semop:
	case __NR_semtimedop:
		return WAIT_LOCK;
	case __NR_flock:
	case __NR_fcntl:
		return WAIT_FILE_LOCK;
	case __NR_nanosleep:
	case __NR_clock_nanosleep:
		return WAIT_SLEEP;
	case __NR_select:
	case __NR_pselect6:
		return BPF_CORE_READ(registers, di) ? WAIT_IDLE : WAIT_SLEEP;
	case __NR_poll:
	case __NR_ppoll:
		// A single descriptor is a blocking read with a timeout. More are an event loop.
		return BPF_CORE_READ(registers, si) == 1 ? WAIT_READ : WAIT_IDLE;
	case __NR_read:
	case __NR_readv:
	case __NR_recvfrom:
	case __NR_recvmsg:
	case __NR_connect:
		return WAIT_READ;
	case __NR_write:
	case __NR_writev:
	case __NR_sendto:
	case __NR_sendmsg:
		return WAIT_WRITE;
	case __NR_wait4:
	case __NR_waitid:
		return WAIT_CHILD;
	case __NR_fsync:
	case __NR_fdatasync:
	case __NR_msync:
	case __NR_sync_file_range:
		return WAIT_DISK;
	}
	return WAIT_IDLE;
}

static __always_inline enum wait wait_of(struct task_struct *task)
{
	u32 state = task->__state;

	if (state & TASK_STOPPED_OR_TRACED)
		return WAIT_STOPPED;
	if (state & TASK_INTERRUPTIBLE)
		return wait_in_syscall(task);
	if (!(state & TASK_UNINTERRUPTIBLE))
		return WAIT_CPU;
	if (BPF_CORE_READ_BITFIELD_PROBED(task, in_iowait) || wait_in_syscall(task) == WAIT_DISK)
		return WAIT_DISK;
	return WAIT_KERNEL;
}

// Returns the slice in progress of a watched thread. Until a thread is first seen, it is taken to
// have been running or sleeping, as it is now, since tracing resumed.
static __always_inline struct slice *get_slice(struct task_struct *task, bool is_running,
					       struct settings *config)
{
	u32 pid = pid_of(task, config), kernel_tid = task->pid;

	if (!bpf_map_lookup_elem(&watched, &pid))
		return 0;
	struct slice *slice = bpf_map_lookup_elem(&threads, &kernel_tid);
	if (slice && slice->began >= config->since)
		return slice;
	if (config->since > bpf_ktime_get_ns())
		return 0;  // Tracing is still resuming. The slice would begin in the future.
	struct slice first = {
		.type = RECORD_SLICE,
		.kernel_tid = kernel_tid,
		.pid = pid,
		.tid = tid_of(task, config),
		.began = task->start_time > config->since ? task->start_time : config->since,
	};
	if (!is_running) {
		first.slept = first.began;
		first.wait = wait_in_syscall(task);
	}
	bpf_map_update_elem(&threads, &kernel_tid, &first, BPF_ANY);
	return bpf_map_lookup_elem(&threads, &kernel_tid);
}

// Short waits are only summed, so the number of records does not grow with the context switches.
static __always_inline void resume_thread(struct slice *slice, u64 now, struct settings *config)
{
	if (slice->woken < slice->slept)
		slice->woken = slice->slept;  // It was preempted.
	if (now - slice->began >= config->min_slice_ns) {
		slice->ended = now;
		emit(slice, sizeof(*slice));
		slice->began = now;
		__builtin_memset(slice->short_waits_ns, 0, sizeof(slice->short_waits_ns));
	} else {
		u64 wait = slice->wait;

		barrier_var(wait);
		if (wait < WAIT_KINDS)
			slice->short_waits_ns[wait] += slice->woken - slice->slept;
		slice->short_waits_ns[WAIT_CPU] += now - slice->woken;
	}
	slice->slept = slice->woken = slice->ended = slice->waker_kernel_tid = 0;
}

SEC("tp_btf/sched_switch")
int switched(u64 *context)
{
	struct settings *config = enter_hook();
	bool is_preempted = (u8)context[0];
	struct task_struct *previous = (void *)context[1], *next = (void *)context[2];

	if (!config)
		return 0;
	struct slice *slice = get_slice(previous, 1, config);
	if (slice) {
		slice->slept = bpf_ktime_get_ns();
		slice->wait = is_preempted ? WAIT_CPU : wait_of(previous);
		slice->woken = slice->waker_kernel_tid = 0;
	}
	slice = get_slice(next, 0, config);
	if (slice && slice->slept)
		resume_thread(slice, bpf_ktime_get_ns(), config);
	return 0;
}

// A timer or a device wakes a thread from an interrupt, in which the current thread is a bystander.
static __always_inline bool wakes_on_purpose(struct task_struct *waker, struct task_struct *sleeper)
{
	struct pt_regs *registers = user_registers(waker);

	switch (BPF_CORE_READ(registers, orig_ax)) {
	case __NR_futex:
	case __NR_semop:
	case __NR_semtimedop:
	case __NR_kill:
	case __NR_tgkill:
		return 1;
	case __NR_write:
	case __NR_sendto:
		// A pipe or eventfd that wakes an event loop. Other processes write requests.
		return waker->tgid == sleeper->tgid;
	}
	return 0;
}

SEC("tp_btf/sched_waking")
int waking(u64 *context)
{
	struct settings *config = enter_hook();
	struct task_struct *sleeper = (void *)context[0], *waker = bpf_get_current_task_btf();

	if (!config)
		return 0;
	struct slice *slice = get_slice(sleeper, 0, config);
	if (!slice || !slice->slept)
		return 0;
	slice->woken = bpf_ktime_get_ns();
	if (wakes_on_purpose(waker, sleeper))
		slice->waker_kernel_tid = waker->pid;
	return 0;
}

SEC("tp_btf/sched_process_fork")
int forked(u64 *context)
{
	struct settings *config = only_entry(&settings);

	if (!config)
		return 0;
	u32 parent = pid_of((void *)context[0], config), child = pid_of((void *)context[1], config);
	u32 *hop = bpf_map_lookup_elem(&watched, &parent);
	if (hop && child && child != parent)
		bpf_map_update_elem(&watched, &child, hop, BPF_ANY);
	return 0;
}

SEC("tp_btf/sched_process_exit")
int exited(u64 *context)
{
	struct settings *config = only_entry(&settings);
	struct task_struct *task = (void *)context[0];
	u32 kernel_tid = task->pid;

	if (!config)
		return 0;
	struct slice *slice = bpf_map_lookup_elem(&threads, &kernel_tid);
	if (slice) {
		slice->slept = slice->woken = slice->ended = bpf_ktime_get_ns();
		if (slice->began >= config->since)
			emit(slice, sizeof(*slice));
		bpf_map_delete_elem(&threads, &kernel_tid);
	}
	if (BPF_CORE_READ(task, signal, live.counter) == 0) {
		u32 pid = pid_of(task, config);

		bpf_map_delete_elem(&watched, &pid);
	}
	return 0;
}

// The kernel offers its memory-reading helpers only to programs with a GPL-compatible licence.
char LICENSE[] SEC("license") = "Dual MIT/GPL";
