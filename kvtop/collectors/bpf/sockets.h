// SPDX-License-Identifier: MIT OR GPL-2.0-only
//
// The hooks on sockets. They pass each read and write of a watched process on to the exchange or
// the pipeline of its connection, and list the exchanges that are in progress.

#pragma once

#include "common.h"
#include "exchanges.h"
#include "pauses.h"
#include "pipelines.h"
#include "threads.h"

// An unanswered request counts as abandoned if its client closes the connection at least this long
// after it. If it closes sooner, the message was a goodbye, such as MySQL's COM_QUIT.
#define MIN_ABANDONED_NS 100000000
// The same threshold for calls. It is lower because a caller closes right after its own goodbye,
// and its timeout may well be below 100 ms.
#define MIN_ABANDONED_CALL_NS 10000000
// A response is forgotten once nothing has been added to it for this long.
#define MAX_QUIET_NS 15000000000
#define MAX_LISTED_EXCHANGES 2048

// The IDs of the requests whose response has not reached its Content-Length. User space adds them.
MAP(short_responses, LRU_HASH, MAX_LISTED_EXCHANGES, u64, u32);

// The two structs are mirrored in ../requests/connects.py.
struct destination {
	u32 pid;
	u16 family, port;
	u8 address[16];
};

struct connect_counts {
	u32 established, refused;
};

// The outcomes of the watched processes' connection attempts. User space empties this map.
MAP(connects, LRU_HASH, 256, struct destination, struct connect_counts);

// ---- Reading and writing ------------------------------------------------------------------------

static __always_inline void on_refused_write(struct sock *sk, struct settings *config)
{
	struct thread *thread = traced_thread(bpf_get_current_task_btf(), config);

	if (thread)
		block_on_client(transport_socket(sk), thread, bpf_ktime_get_ns());
}

static __always_inline void note_arrival(struct connection *connection, u32 seq)
{
	if (seq != connection->arrival.seq)
		connection->previous_arrival = connection->arrival;
	barrier();  // `take_arrival` must find the old arrival in one place or the other.
	connection->arrival = (struct arrival){bpf_ktime_get_ns(), seq};
}

static __always_inline bool is_arrival_of(struct arrival *arrival, u32 seq)
{
	// A read that reaches a FIN advances the sequence number by one more than its bytes.
	return seq - arrival->seq <= 1;
}

static __always_inline u64 take_arrival(struct transfer *transfer, struct connection *connection,
					struct settings *config)
{
	u32 seq = transfer->family == AF_UNIX ? 0 : message_id(transfer);
	struct arrival *arrival = &connection->arrival;
	// Work on a copy, because another CPU may be noting the next segment right now.
	struct arrival seen = *arrival;

	barrier();
	if (transfer->family != AF_UNIX && !is_arrival_of(&seen, seq) && is_subflow(transfer->sk))
		seq = seen.seq;
	bool is_replaced = !is_arrival_of(&seen, seq) || seen.time > transfer->now;
	if (is_replaced && is_arrival_of(&connection->previous_arrival, seq)) {
		arrival = &connection->previous_arrival;
		seen = *arrival;
	}
	u64 arrived = seen.time;

	arrival->time = 0;
	if (arrived < config->exchanges_since && connection->last_transfer < config->exchanges_since &&
	    transfer->is_server && transfer->family != AF_UNIX)
		return latest_arrival(transfer->sk, transfer->now, config);
	if (arrived < config->exchanges_since || arrived > transfer->now || !is_arrival_of(&seen, seq))
		return transfer->now;
	return arrived;
}

// Starts watching the current process if it has just read a call from a watched process. Returns a
// pointer to its hop, or null.
static __always_inline u32 *follow_call(struct transfer *transfer)
{
	u64 id = message_id(transfer);
	struct inheritance *caller = bpf_map_lookup_elem(&calls, &id);

	if (!caller || !transfer->pid)
		return 0;
	bpf_map_update_elem(&watched, &transfer->pid, &caller->hop, BPF_NOEXIST);
	return &caller->hop;
}

// Fills in the transfer's `is_server`. Returns false unless the socket belongs to a server or to its
// client, which excludes socketpair().
static __always_inline bool identify_socket(struct transfer *transfer)
{
	struct sock *sk = transfer->sk;
	u16 family = transfer->family;

	if (family != AF_UNIX && family != AF_INET && family != AF_INET6)
		return 0;
	transfer->is_server = is_accepted(sk, family);
	if (family != AF_UNIX || transfer->is_server)
		return 1;
	return is_accepted(BPF_CORE_READ((struct unix_sock *)sk, peer), AF_UNIX);
}

// Marks an exchange without a response as abandoned at `time`, unless it was a goodbye. If the
// server has closed the connection, user space decides that from the message.
static __always_inline void abandon(struct exchange *exchange, u64 time)
{
	u64 min_ns = exchange->type == RECORD_CALL ? MIN_ABANDONED_CALL_NS : MIN_ABANDONED_NS;

	if (exchange->responded || exchange->flags & FRAMED)
		return;
	if (time < exchange->completed + min_ns && !(exchange->flags & CLOSED_BY_SERVER))
		return;
	exchange->responded = exchange->ended = time;
	exchange->flags |= ABANDONED;
}

// Called for an exchange whose socket has turned out to be closed. No hook sees a server close a Unix
// socket, so a missing response ends when it was last known to be awaited.
static __noinline void note_missed_close(struct exchange *exchange)
{
	if (exchange->type != RECORD_REQUEST || exchange->family != AF_UNIX ||
	    exchange->flags & (WRITE_BLOCKED | FRAMED))
		return;
	exchange->flags |= CLOSED_BY_SERVER | (exchange->responded ? 0 : ENDED_LATER);
	abandon(exchange, exchange->confirmed > exchange->completed ? exchange->confirmed :
								      exchange->completed);
}

static __always_inline void advance_exchange(struct transfer *transfer, struct settings *config)
{
	struct sock *sk = transfer->sk;

	if (BPF_CORE_READ(sk, sk_type) != SOCK_STREAM)
		return;
	struct connection *connection = get_connection(sk, 1);
	if (!connection)
		return;
	u64 inode = inode_of(sk);
	if (connection->inode != inode) {  // A new socket reuses the address of a closed one.
		connection->inode = inode;
		connection->connecting = connection->lost = connection->is_shared = 0;
	}
	transfer->now = bpf_ktime_get_ns();
	if (transfer->now < config->exchanges_since)
		return;  // Tracing is pausing or resuming, so some hooks are detached.
	transfer->arrived = transfer->now;
	if (transfer->is_read)
		transfer->arrived = take_arrival(transfer, connection, config);
	connection->last_transfer = transfer->now;

	struct exchange *exchange = bpf_map_lookup_elem(&latest, &sk);
	if (exchange && exchange->confirmed < config->exchanges_since && exchange->inode == inode)
		carry_over(exchange, sk, transfer->is_read == transfer->is_server ? 0 : transfer->bytes);
	if (exchange && exchange->inode != inode)
		note_missed_close(exchange);
	if (exchange && (exchange->inode != inode || exchange->confirmed < config->exchanges_since)) {
		close_exchange(exchange, config);
		bpf_map_delete_elem(&latest, &sk);
		exchange = 0;
	}
	if (exchange && transfer->is_server) {
		note_release(exchange, sk, transfer->now, !transfer->is_read);
		if (!transfer->is_read)
			note_hold(exchange, sk, transfer->now);
	}
	// A request's latency excludes the time in which its client held up the previous response.
	if (exchange && exchange->client_ns && transfer->arrived < exchange->ended &&
	    exchange->ended < transfer->now)
		transfer->arrived = exchange->ended;
	if (!exchange || !(exchange->flags & (FRAMED | PIPELINED))) {
		if (!take_turn(exchange, transfer, connection, config))
			return;
		exchange = bpf_map_lookup_elem(&latest, &sk);
	}
	if (!exchange)
		return;
	bool is_followed = exchange->flags & FRAMED ? report_frames(exchange, transfer, config) :
						      advance_pipeline(exchange, transfer);
	if (!is_followed) {
		connection->lost = transfer->now;
		end_multiplexing(exchange, LOST);
		bpf_map_delete_elem(&latest, &sk);
	}
}

static __noinline void look_for_room_at_peer(struct sock *sk)
{
	struct sock *peer = BPF_CORE_READ((struct unix_sock *)sk, peer);

	look_for_room(bpf_map_lookup_elem(&latest, &peer), peer, AF_UNIX);
}

static __always_inline void on_transfer(struct sock *sk, u32 bytes, bool is_read,
					struct settings *config)
{
	struct task_struct *task = bpf_get_current_task_btf();
	struct transfer transfer = {
		.bytes = bytes,
		.is_read = is_read,
		.pid = pid_of(task, config),
	};
	u32 *hop = bpf_map_lookup_elem(&watched, &transfer.pid);

	if (!hop && !is_read)
		return;
	transfer.family = BPF_CORE_READ(sk, __sk_common.skc_family);
	// Any process may be the client of a watched one.
	if (is_read && transfer.family == AF_UNIX)
		look_for_room_at_peer(sk);
	if (!hop && !config->max_hops)
		return;
	transfer.sk = transfer.family == AF_UNIX ? sk : transport_socket(sk);
	if (!identify_socket(&transfer))
		return;
	if (!hop && transfer.is_server)
		hop = follow_call(&transfer);
	if (!hop || *hop == LAUNCHER)
		return;
	transfer.hop = *hop;
	struct thread *thread = traced_thread(task, config);
	// Trace a newly followed server's thread at once, without waiting for the next listing.
	if (!thread && transfer.hop)
		thread = start_tracing(task, config);
	transfer.tid = thread ? thread->tid : tid_of(task, config);
	transfer.thread = thread;
	transfer.goroutine.pid = transfer.pid;
	transfer.goroutine.address = current_goroutine(thread, user_registers(task));
	advance_exchange(&transfer, config);
}

// Checks whether a blocked TCP socket has room again, because no tracepoint reports that. tcp_probe
// runs before its segment is processed, so the room is only seen at the next segment. That is
// enough: the kernel signals room when a third of the buffer is free, so more ACKs follow.
// The same goes for data that TCP has held back.
SEC("raw_tp/tcp_probe")
int acknowledged(struct bpf_raw_tracepoint_args *context)
{
	TIME_THIS_HOOK();
	struct sock *sk = (void *)context->args[0];
	struct exchange *exchange = bpf_map_lookup_elem(&latest, &sk);

	look_for_room(exchange, sk, AF_INET);
	if (exchange && exchange->held_since) {
		exchange->last_segment = bpf_ktime_get_ns();
		note_release(exchange, sk, exchange->last_segment, 0);
	}
	return 0;
}

// Hooks for Linux 6.3 and later, which has tracepoints that fire only for socket operations.

// Notes when data arrives. This also runs before accept(), so the time in the accept queue counts.
SEC("raw_tp/sk_data_ready")
int data_ready(struct bpf_raw_tracepoint_args *context)
{
	TIME_THIS_HOOK();
	struct sock *sk = (void *)context->args[0];
	struct settings *config = only_entry(&settings);
	u16 family = BPF_CORE_READ(sk, __sk_common.skc_family);

	if (!config || (family != AF_UNIX && family != AF_INET && family != AF_INET6))
		return 0;
	if (BPF_CORE_READ(sk, sk_receive_queue.qlen) != 1)
		return 0;  // Older data is still unread.
	struct connection *connection = get_connection(sk, is_accepted(sk, family));
	if (!connection)
		return 0;
	u32 seq = 0;
	if (family != AF_UNIX) {
		seq = BPF_CORE_READ((struct tcp_sock *)sk, copied_seq);
		if (connection->arrival.time > config->exchanges_since && connection->arrival.seq == seq)
			return 0;  // TCP has appended the data to an unread buffer.
	}
	note_arrival(connection, seq);
	return 0;
}

SEC("raw_tp/sock_recv_length")
int received(struct bpf_raw_tracepoint_args *context)
{
	TIME_THIS_HOOK();
	struct settings *config = only_entry(&settings);
	int bytes = context->args[1], flags = context->args[2];

	if (config && bytes > 0 && !(flags & MSG_PEEK))
		on_transfer((void *)context->args[0], bytes, 1, config);
	return 0;
}

SEC("raw_tp/sock_send_length")
int sent(struct bpf_raw_tracepoint_args *context)
{
	TIME_THIS_HOOK();
	struct settings *config = only_entry(&settings);
	int bytes = context->args[1];

	if (config && bytes > 0)
		on_transfer((void *)context->args[0], bytes, 0, config);
	else if (config && bytes == -EAGAIN)
		on_refused_write((void *)context->args[0], config);
	return 0;
}

// Hooks for older kernels. They inspect every system call, and get no arrival times for Unix
// sockets.

SEC("raw_tp/tcp_probe")
int tcp_segment(struct bpf_raw_tracepoint_args *context)
{
	TIME_THIS_HOOK();
	struct sock *sk = (void *)context->args[0];
	u32 seq = BPF_CORE_READ((struct tcp_sock *)sk, copied_seq);

	if (seq != BPF_CORE_READ((struct tcp_sock *)sk, rcv_nxt))
		return 0;  // Older data is still unread.
	// The segment may be a bare ACK. Then the next one overwrites the time.
	struct connection *connection = get_connection(sk, is_accepted(sk, AF_INET));
	if (connection)
		note_arrival(connection, seq);
	return 0;
}

SEC("raw_tp/sys_exit")
int syscall_exit(struct bpf_raw_tracepoint_args *context)
{
	TIME_THIS_HOOK();
	struct settings *config = only_entry(&settings);
	struct pt_regs *registers = (void *)context->args[0];
	long bytes = context->args[1];
	bool is_read = 1;

	if (!config || (bytes <= 0 && bytes != -EAGAIN))
		return 0;
	switch (BPF_CORE_READ(registers, SYSCALL_NUMBER)) {
	case __NR_recvfrom:
		if (BPF_CORE_READ(registers, ARGUMENT_4) & MSG_PEEK)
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
	// A 32-bit program numbers its system calls differently.
	if ((is_read && bytes == -EAGAIN) || IS_32_BIT(bpf_get_current_task_btf()))
		return 0;
	struct sock *sk = socket_of_descriptor(BPF_CORE_READ(registers, ARGUMENT_1));
	if (sk && bytes > 0)
		on_transfer(sk, bytes, is_read, config);
	else if (sk)
		on_refused_write(sk, config);
	return 0;
}

// ---- Opening and closing -----------------------------------------------------------------------

// Remembers which request opens a connection. An event loop sends the first call later, when it may
// be working on another request.
static __always_inline void begin_connecting(struct sock *sk, struct settings *config)
{
	struct task_struct *task = bpf_get_current_task_btf();
	struct transfer transfer = {.thread = traced_thread(task, config)};

	if (!transfer.thread)
		return;
	struct connection *connection = get_connection(sk, 1);
	if (!connection)
		return;
	transfer.goroutine.pid = transfer.thread->pid;
	transfer.goroutine.address = current_goroutine(transfer.thread, user_registers(task));
	connection->inode = inode_of(sk);
	connection->connecting = connection->connected = bpf_ktime_get_ns();
	connection->connector = current_errand(&transfer);
	connection->connector_pid = transfer.thread->pid;
}

// Called when a socket leaves the state SYN_SENT. The current process may be unrelated to it.
static __always_inline void end_connecting(struct sock *sk, bool is_established)
{
	struct connection *connection = get_connection(sk, 0);

	if (!connection)
		return;
	connection->connected = bpf_ktime_get_ns();
	struct destination destination = {.pid = connection->connector_pid};
	connection->connector_pid = 0;
	bool is_refused = BPF_CORE_READ(sk, sk_err) == ECONNREFUSED;
	if (!destination.pid || connection->inode != inode_of(sk) || !(is_established || is_refused))
		return;
	destination.family = BPF_CORE_READ(sk, __sk_common.skc_family);
	destination.port = read_peer(sk, destination.family, destination.address);
	struct connect_counts first = {is_established, is_refused};
	struct connect_counts *counts = bpf_map_lookup_elem(&connects, &destination);
	if (counts)
		__sync_fetch_and_add(is_established ? &counts->established : &counts->refused, 1);
	else
		bpf_map_update_elem(&connects, &destination, &first, BPF_NOEXIST);
}

// Notes whether a server is silent: its response has paused although the client has acknowledged
// every byte. The sequence numbers also prove that the hooks have missed no write. User space knows
// whether the response is complete, and so whether the client is waiting for more.
static __noinline void note_silence(struct exchange *exchange, struct sock *sk, u64 now)
{
	struct tcp_sock *tcp = (void *)sk;
	u32 end = exchange->response_seq + exchange->response.bytes;

	if (exchange->type != RECORD_REQUEST || exchange->family == AF_UNIX || !exchange->responded ||
	    now < exchange->ended + MIN_PAUSE_NS)
		return;
	bool is_delivered = BPF_CORE_READ(tcp, write_seq) == end && BPF_CORE_READ(tcp, snd_una) == end;
	exchange->silent_until = is_delivered && !(exchange->flags & WRITE_BLOCKED) ? now : 0;
}

// Called when either side begins to close a connection. That ends a client's wait for more data.
static __always_inline void end_silence(struct sock *sk, bool is_closed_by_server)
{
	struct exchange *exchange = bpf_map_lookup_elem(&latest, &sk);

	if (!exchange || exchange->type != RECORD_REQUEST)
		return;
	note_silence(exchange, sk, bpf_ktime_get_ns());
	// A server may give up on a client that does not read, which is not the server's failure.
	if (!is_closed_by_server || exchange->flags & WRITE_BLOCKED)
		return;
	if (exchange->flags & FRAMED || !has_missed_response(exchange, sk, exchange->response.bytes))
		exchange->flags |= CLOSED_BY_SERVER;
}

static __always_inline void close_socket(struct sock *sk, struct settings *config)
{
	struct exchange *exchange = bpf_map_lookup_elem(&latest, &sk);
	u64 now = bpf_ktime_get_ns();

	if (!exchange)
		return;
	note_release(exchange, sk, now, 0);
	if (exchange->held_since) {  // Closing flushes the data.
		exchange->released = now;
		exchange->held_since = 0;
	}
	abandon(exchange, now);
	close_exchange(exchange, config);
	bpf_map_delete_elem(&latest, &sk);
}

// A client that shuts down only its own direction (CLOSE_WAIT) may still get a response.
SEC("raw_tp/inet_sock_set_state")
int state_changed(struct bpf_raw_tracepoint_args *context)
{
	TIME_THIS_HOOK();
	struct sock *changed = (void *)context->args[0], *sk = transport_socket(changed);
	struct settings *config = only_entry(&settings);
	int before = context->args[1], state = context->args[2];

	// A subflow can close while its connection goes on.
	if (!config || (sk == changed && before != TCP_SYN_SENT && is_subflow(sk)))
		return 0;
	// A reset from the client sets an error. A server that aborts the connection does not.
	bool is_aborted = state == TCP_CLOSE && !BPF_CORE_READ(changed, sk_err);
	if (before == TCP_ESTABLISHED)
		end_silence(sk, state == TCP_FIN_WAIT1 || is_aborted);
	if (state == TCP_SYN_SENT) {
		begin_connecting(sk, config);
	} else if (before == TCP_SYN_SENT) {
		end_connecting(sk, state == TCP_ESTABLISHED);
	} else if (state == TCP_FIN_WAIT1 || state == TCP_LAST_ACK || state == TCP_CLOSE) {
		close_socket(sk, config);
	}
	return 0;
}

// ---- Listing -----------------------------------------------------------------------------------

struct listing {
	u64 now;
	int left;
};

// The state of `list_exchanges`. If it were on the stack, the verifier of Linux 6.18.44 would check
// the loop once for each value of `left`, and reject the program as too complex.
MAP(listings, ARRAY, 1, u32, struct listing);

static long list_exchange(void *map, u64 *socket, struct exchange *exchange, void *unused)
{
	struct settings *config = only_entry(&settings);
	struct listing *listing = only_entry(&listings);

	if (!config || !listing)
		return 1;
	struct sock *sk = (void *)*socket;
	bool is_closed = inode_of(sk) != exchange->inode;
	if (is_closed)
		note_missed_close(exchange);
	else
		note_release(exchange, sk, listing->now, 0);
	if (!is_closed && bpf_map_lookup_elem(&short_responses, &exchange->id) &&
	    BPF_CORE_READ(sk, __sk_common.skc_state) == TCP_ESTABLISHED)
		note_silence(exchange, sk, listing->now);
	bool is_awaited = !exchange->responded || exchange->silent_until == listing->now;
	bool is_forgotten = !is_awaited && exchange->ended + MAX_QUIET_NS < listing->now;
	if (!is_closed && exchange->confirmed < config->exchanges_since)
		carry_over(exchange, sk, 0);
	if (is_closed || is_forgotten || exchange->confirmed < config->exchanges_since) {
		// User space takes the report of a closed exchange as proof that its response is over.
		if (is_closed || !is_forgotten)
			close_exchange(exchange, config);
		bpf_map_delete_elem(map, socket);
		return 0;
	}
	exchange->confirmed = listing->now;
	if (exchange->flags & FRAMED) {
		report_framing(exchange, OPEN);
		return 0;
	}
	if (exchange->flags & PIPELINED) {
		list_commands(exchange, *socket);
		return 0;
	}
	if (!is_awaited && exchange->listed_parts == exchange->response.parts)
		return 0;
	if (is_awaited && listing->left-- <= 0)
		return 0;
	// A response that TCP holds back is listed again.
	exchange->listed_parts = exchange->held_since ? 0 : exchange->response.parts;
	exchange->flags = (exchange->flags & ~UNREAD) | OPEN;
	if (BPF_CORE_READ(sk, sk_receive_queue.qlen))
		exchange->flags |= UNREAD;
	report_exchange(exchange, config);
	return 0;
}

// User space runs this at each reading. It reports the exchanges that have no response yet, the
// responses that have grown since the last listing, the entries of `short_responses` whose server
// is silent, and the connections that are still FRAMED.
SEC("raw_tp")
int list_exchanges(void *context)
{
	struct listing *listing = only_entry(&listings);

	if (!listing)
		return 0;
	listing->now = bpf_ktime_get_ns();
	listing->left = MAX_LISTED_EXCHANGES;
	bpf_for_each_map_elem(&latest, list_exchange, 0, 0);
	return 0;
}
