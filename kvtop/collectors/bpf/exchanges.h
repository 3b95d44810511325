// SPDX-License-Identifier: MIT OR GPL-2.0-only
//
// Times the exchanges on the stream sockets of watched processes (docs/internals/requests.md).
//
// The program knows no protocol. An exchange begins with data in one direction, and ends with the
// first data in the other. On an accepted socket that is a request which the process serves; on a
// connected socket it is a call to another server.
//
// `struct exchange` is mirrored in ../requests/records.py.

#pragma once

#include "common.h"
#include "scheduler.h"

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

enum exchange_flag {
	// The two sides did not take turns, so the times may belong to different requests.
	OUT_OF_TURN = 1,
	// The connection was closed without a response.
	ABANDONED = 2,
	// The client kept sending, so it may not be waiting for a response.
	STREAM = 4,
};

struct exchange {
	u32 type, pid;
	u32 first_tid, last_tid;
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

struct connection {
	u64 inode;
	// When the oldest unread data arrived, and for TCP its sequence number.
	u64 arrived;
	u32 arrived_seq;
	u32 next_flags;
	u64 last_write;
};

// From the message ID of a call in flight to the hop of whoever reads it.
MAP(calls, LRU_HASH, 8192, u64, u32);
// These two are keyed by the address of the socket.
MAP(connections, LRU_HASH, 65536, u64, struct connection);
MAP(pending, LRU_HASH, 8192, u64, struct exchange);
// An exchange is too large for the stack.
MAP(scratch, PERCPU_ARRAY, 1, u32, struct exchange);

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
	u32 bytes, pid, tid, hop;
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
	exchange->port = read_peer(sk, transfer->family, exchange->address);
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
	exchange->first_tid = exchange->last_tid = transfer->tid;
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

	exchange->last_tid = transfer->tid;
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
	if (arrived < config->exchanges_since || arrived > transfer->now)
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
	if (exchange && (exchange->inode != inode || exchange->read < config->exchanges_since)) {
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
	else if (connection->last_write > config->exchanges_since &&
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
	};
	u32 *hop = bpf_map_lookup_elem(&watched, &transfer.pid);

	if (!hop && (!is_read || !config->max_hops))
		return;
	if (!identify_socket(&transfer))
		return;
	if (!hop && transfer.is_server)
		hop = follow_call(&transfer);
	if (!hop || *hop == LAUNCHER)
		return;
	transfer.hop = *hop;
	struct thread *thread = traced_thread(task, config);
	// A server that has just been followed must not wait for the next listing.
	if (!thread && transfer.hop)
		thread = start_tracing(task, config);
	transfer.tid = thread ? thread->tid : tid_of(task, config);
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

		if (connection->arrived > config->exchanges_since && connection->arrived_seq == seq)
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
	struct file *file = file_of_descriptor(bpf_get_current_task_btf(), fd);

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
	if (exchange->read >= config->exchanges_since &&
	    exchange->ended - exchange->began >= MIN_ABANDONED_NS)
		report_exchange(exchange, config);
	bpf_map_delete_elem(&pending, &sk);
	return 0;
}
