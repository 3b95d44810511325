// SPDX-License-Identifier: MIT OR GPL-2.0-only
//
// Times the exchanges on the stream sockets of watched processes.
//
// An exchange is a message in one direction, and the response in the other. On an accepted socket,
// it is a request that the process serves. On a connected socket, it is a call to another server.
// An exchange ends when the next one begins or the socket is closed. User space decodes the
// protocols.
//
// HTTP/2 has many exchanges in flight at once, so its frames are reported instead, and user space
// pairs the requests with their responses.
//
// `struct exchange` is mirrored in ../requests/records.py.

#pragma once

#include "common.h"
#include "cursor.h"
#include "frames.h"
#include "threads.h"

#define MSGHDR_IOV_OFFSET 16
// How many buffers of one readv() or writev() are examined.
#define MAX_BUFFERS 8

// How much of the start of a request is kept. A FastCGI request has its URI after a few hundred
// bytes of other parameters.
#define MAX_HEAD_BYTES 512
// Some servers read a protocol header and the body separately. A later transfer is appended to the
// kept start of a message only if at most this many bytes came before it.
#define MAX_HEADER_BYTES 64
// Writes or packets that are further apart than this belong to different messages.
#define MESSAGE_GAP_NS 1000000
// A request of this size or larger is an upload, which is expected to arrive in parts.
#define MAX_SMALL_REQUEST_BYTES 1400
// A request whose data still arrives this long after the first read is a stream or a long upload.
// With a higher value, it would be reported as unanswered (MIN_UNANSWERED_SECONDS).
#define MIN_STREAM_NS 500000000
// How much of the start of a response is kept: enough for HTTP's status line and first headers.
#define MAX_RESPONSE_HEAD_BYTES 384
// How much of the end of a message is kept. The last bytes show whether the message is complete.
#define TAIL_BYTES 8
// How much of the last buffer of a long response is kept. MySQL reports a late error in a final
// packet, which can be found only from its start.
#define MAX_ENDING_BYTES 192
// The longest time for which a receiver may delay an ACK (RFC 1122). If data is held back for longer,
// the client or the network has stalled.
#define MAX_HOLD_NS 500000000
// Data that follows a gap this long is not part of the response, unless the protocol says so.
#define MIN_PAUSE_NS 250000000
// With this much unsent data from earlier writes, the server is ahead of its client.
#define MIN_BACKLOG_BYTES 16384
// The size and the first bytes of MySQL's COM_STMT_CLOSE, which gets no response. The prefix ends
// before the statement's ID.
#define STATEMENT_CLOSE_BYTES 9
#define STATEMENT_CLOSE_PREFIX 0x1900000005
// The first two bytes of FastCGI's records BEGIN_REQUEST and STDERR, and the size of a header.
#define FASTCGI_BEGIN_PREFIX 0x0101
#define FASTCGI_LOG_PREFIX 0x0701
#define FASTCGI_HEADER_BYTES 8
// How many STDERR records are skipped per read or write. PHP joins its messages into one.
#define MAX_FASTCGI_LOGS 3
// The largest plausible stack of a goroutine. Go's `g` struct starts with the bounds of the stack.
#define MAX_GOROUTINE_STACK_BYTES (1 << 30)
// While the ring buffer holds this much, only low-traffic connections report their frames. At twice
// as much, no connection does, so that HTTP/2 cannot displace other records.
#define CROWDED_RING_BYTES (RING_BYTES / 4)
// A connection has low traffic if it reports less than this, which is about ten requests a second.
#define QUIET_FRAME_BYTES_PER_SECOND 8192
#define SECOND_NS 1000000000
// 2^64 divided by the golden ratio, which spreads similar numbers evenly.
#define HASH_FACTOR 0x9e3779b97f4a7c15

enum exchange_flag {
	// The two sides did not take turns, so the times may belong to different requests.
	OUT_OF_TURN = 1,
	// The connection was closed without a response.
	ABANDONED = 2,
	// The client kept sending, so it may not be waiting for a response.
	STREAM = 4,
	// The exchange is a request that is reported with all of its calls, or is one of those
	// calls.
	SAMPLED = 8,
	// The exchange may not be over. If more follows, it is reported again.
	OPEN = 16,
	// The client has sent more than the process has read.
	UNREAD = 32,
	// The entry stands for a whole HTTP/2 connection, and is never reported itself.
	FRAMED = 64,
	// The flags from here to HAS_CALLS are only for `struct frames`.
	FROM_CLIENT = 128,
	IS_CALL = 256,
	// The client has not yet received the server's earlier writes.
	BACKLOG = 512,
	CLOSED = 1024,
	// Frames were missed, or there were too many. The connection reverts to ordinary exchanges.
	LOST = 2048,
	// The data begins with the rest of a payload.
	CONTINUES_PAYLOAD = 4096,
	// A call has been made for one of the connection's requests.
	HAS_CALLS = 8192,
	// Like FRAMED, for a connection to Redis that several requests share (pipelines.h).
	PIPELINED = 16384,
	// The server's send buffer was full at the time of `ended`. See `blocked_ns`.
	WRITE_BLOCKED = 32768,
	// The request was read while the previous response was blocked, so the next writes still
	// belong to that response.
	BEHIND_BLOCKED = 65536,
	// The exchange had no response when tracing paused. The work that was done for it during
	// the pause is unknown (pauses.h).
	SPANS_PAUSE = 131072,
	// The server has closed the connection before the client did, and no write was missed.
	CLOSED_BY_SERVER = 262144,
	// The connection uses Multipath TCP.
	MULTIPATH = 524288,
	// The exchange ended at an unknown time after `ended`.
	ENDED_LATER = 1048576,
	// Only for `struct frames`: TCP is holding back the server's latest write.
	HELD = 2097152,
};

// One direction of an exchange.
struct message {
	u64 bytes;
	// The number of reads or writes.
	u32 parts;
	u32 head_bytes;
	// The message's last TAIL_BYTES, in memory order. Unknown bytes are 0.
	u64 tail;
};

struct framing {
	struct frame_position reads, writes;
	// The start of the current one-second window, and how many bytes were reported in it.
	u64 second_began, reported_bytes;
};

struct exchange {
	u32 type, pid;
	u32 first_tid, last_tid;
	// `id` is the time of the exchange's first read or write. For a call, `parent` is the
	// request that it was made for. `previous` is the last call whose response the thread had
	// read when it sent this call, or when it responded to this request.
	u64 id, parent, previous;
	// A call and the matching request at the server have the same message ID.
	u64 message_id;
	u64 inode;
	// For the first call on a TCP connection: when connecting began and ended.
	u64 connecting, connected;
	// When the first and the last part of a request arrived. For a call, when they were sent.
	u64 began, completed;
	// When the process began to read the request, or the response to its call.
	u64 read;
	// When the response began, when it stopped before its first gap of MIN_PAUSE_NS, and when
	// it ended.
	u64 responded, paused, ended;
	// How long the server waited for its client: the send buffer was full, or earlier writes
	// were still unsent.
	u64 client_ns;
	// For a request: when a call was last sent for it.
	u64 last_call;
	// The ID of the previous exchange on the connection, or 0 if that is unknown.
	u64 preceding;
	// The size and the tail of the response at the time of `paused`.
	u64 paused_bytes, paused_tail;
	// For a request: the latest time at which the server was seen to be silent
	// (`note_silence`). The value is stale unless it is later than `ended`.
	u64 silent_until;
	// The time of the server's latest write while TCP holds back the end of it, and otherwise 0.
	u64 held_since;
	// When TCP last released data that it had held back.
	u64 released;
	// The exchange is reported if its random `draw` is below `chance`. A call inherits the draw
	// of its request.
	u32 draw, chance;
	u32 listed_parts;
	u16 family, port;  // of the server
	u32 hop, flags;
	u8 address[16];  // of the server, for calls
	struct message request, response;
	u32 ending_bytes;
	// How much of the response comes before `response_head` (`skip_fastcgi_log`).
	u32 skipped_bytes;
	union {
		char response_head[MAX_HEADER_BYTES + MAX_RESPONSE_HEAD_BYTES];
		struct framing framing;  // if it is FRAMED
	};
	// The last bytes of a response that `response_head` does not hold whole.
	char ending[MAX_ENDING_BYTES];
	char head[MAX_HEADER_BYTES + MAX_HEAD_BYTES];
	// The kernel address of the socket of `parent`. This field and the following ones are not
	// reported to user space.
	u64 parent_socket;
	// When the send buffer was first seen to have room again. It is valid only if it is later
	// than `ended`. It is a separate field because another CPU sets it.
	u64 room_returned;
	// When the exchange was last known to be up to date. If that is before `exchanges_since`,
	// it may have missed data.
	u64 confirmed;
	// The TCP sequence number at which the response begins.
	u32 response_seq;
	// The TCP sequence number at which the data of `held_since` ends.
	u32 held_seq;
	// When a segment last arrived while data was held back.
	u64 last_segment;
};

// When data reached an empty socket, and for TCP its sequence number. A time of 0 means no arrival.
struct arrival {
	u64 time;
	u32 seq;
};

struct connection {
	u64 inode;
	// A read empties the socket before its hook runs, so the next segment, even a FIN, may have
	// arrived by then. In that case, `previous_arrival` describes the data that was read.
	struct arrival arrival, previous_arrival;
	u64 last_transfer;
	// When connecting began and ended, and for which errand. The first call takes these over.
	u64 connecting, connected;
	struct errand connector;
	u32 connector_pid;
	// When the tracer last lost track of the connection as FRAMED or PIPELINED. It tries again
	// a second later.
	u64 lost;
	// Whether a call was sent while another request's call was still unanswered.
	bool is_shared;
};

// What a server's request inherits from the call that sent it.
struct inheritance {
	u32 hop, draw, flags;
};

struct goroutine {
	u64 pid, address;
};

// The calls in flight, keyed by message ID.
MAP(calls, LRU_HASH, 8192, u64, struct inheritance);
// Each socket's connection state and its latest exchange, both keyed by the socket's address.
MAP(connections, LRU_HASH, 65536, u64, struct connection);
MAP(latest, LRU_HASH, 8192, u64, struct exchange);
MAP(goroutines, LRU_HASH, 16384, struct goroutine, struct errand);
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

// Returns 0 once the socket is closed.
static __always_inline u64 inode_of(struct sock *sk)
{
	return BPF_CORE_READ(sk, sk_socket, file, f_inode, i_ino);
}

static __always_inline struct sock *socket_of_descriptor(u32 fd)
{
	struct file *file = file_of_descriptor(bpf_get_current_task_btf(), fd);

	if ((BPF_CORE_READ(file, f_inode, i_mode) & S_IFMT) != S_IFSOCK)
		return 0;
	struct socket *socket = BPF_CORE_READ(file, private_data);
	return transport_socket(BPF_CORE_READ(socket, sk));
}

// One read or write on a stream socket, by the current thread.
struct transfer {
	struct sock *sk;
	// Null unless the thread is traced.
	struct thread *thread;
	// The goroutine's address is 0 unless the process is written in Go.
	struct goroutine goroutine;
	u64 now;
	// For a read, when the data reached the socket. Otherwise, or if that is unknown, `now`.
	u64 arrived;
	u32 bytes, pid, tid, hop;
	u16 family;
	bool is_read, is_server;
};

// Returns the TCP sequence number up to which the process has read or written.
static __always_inline u32 sequence_number(struct sock *sk, bool of_reads)
{
	struct tcp_sock *tcp = (void *)sk;

	return of_reads ? BPF_CORE_READ(tcp, copied_seq) : BPF_CORE_READ(tcp, write_seq);
}

// Returns an ID that is the same at both ends of a connection. For TCP it is the sequence number of
// the transfer's first byte, which is random and survives NAT. For a Unix socket it is the address
// of the server's socket.
static __always_inline u64 message_id(struct transfer *transfer)
{
	struct unix_sock *local = (void *)transfer->sk;

	if (transfer->family == AF_UNIX)
		return transfer->is_server ? (u64)local : (u64)BPF_CORE_READ(local, peer);
	return sequence_number(transfer->sk, transfer->is_read) - transfer->bytes;
}

// Locates the transferred data in user memory. It sets `only` for a single buffer, `vector` for an
// iovec array, and neither for other system calls.
static __always_inline void find_data(struct transfer *transfer, struct buffer *only,
				      struct buffer *vector)
{
	struct pt_regs *registers = user_registers(bpf_get_current_task_btf());
	void *argument = (void *)registers->ARGUMENT_2;

	switch (registers->SYSCALL_NUMBER) {
	case __NR_read:
	case __NR_write:
	case __NR_recvfrom:
	case __NR_sendto:
		*only = (struct buffer){argument, transfer->bytes};
		return;
	case __NR_recvmsg:
	case __NR_sendmsg:
		bpf_probe_read_user(vector, sizeof(*vector), argument + MSGHDR_IOV_OFFSET);
		return;
	case __NR_readv:
	case __NR_writev:
		*vector = (struct buffer){argument, registers->ARGUMENT_3};
	}
}

// `data` must be zeroed.
static __always_inline void begin_cursor(struct data_cursor *data, struct transfer *transfer)
{
	find_data(transfer, &data->buffer, &data->vector);
	data->bytes_left = transfer->bytes;
	if (!data->vector.length)
		data->buffer.length = transfer->bytes;  // sendfile() data can only be skipped.
}

// Finds the first and the last buffer of a transfer. If there are several, `first` may hold only
// part of the data. `last` stays empty if the data does not end within MAX_BUFFERS buffers.
static __noinline void find_buffers(struct transfer *transfer, struct buffer *first,
				    struct buffer *last)
{
	struct buffer vector = {};
	u64 remaining = transfer->bytes;

	find_data(transfer, first, &vector);
	*last = *first;
	for (u64 index = 0; index < MAX_BUFFERS && index < vector.length; index++) {
		struct buffer part = {};

		bpf_probe_read_user(&part, sizeof(part), vector.base + index * sizeof(part));
		if (part.length > remaining)
			part.length = remaining;
		if (index == 0)
			*first = part;
		remaining -= part.length;
		if (!remaining) {
			*last = part;
			return;
		}
	}
}

// Adds a transfer to a message, and keeps its data if that is the start or the end of the message.
// Returns the transfer's last buffer.
static __always_inline struct buffer add_part(struct message *message, char *head, u64 max_bytes,
					      struct transfer *transfer)
{
	struct buffer first = {}, last = {};
	u64 offset = message->head_bytes;
	bool is_head_contiguous = message->bytes == offset;

	find_buffers(transfer, &first, &last);
	message->bytes += transfer->bytes;
	message->parts++;
	u64 bytes = last.length < TAIL_BYTES ? last.length : TAIL_BYTES, tail = 0;
	// The barriers keep the bounds checks where the verifier can see them.
	barrier_var(bytes);
	if (bytes && bytes <= TAIL_BYTES) {
		bpf_probe_read_user(&tail, bytes, last.base + last.length - bytes);
		tail <<= 8 * (TAIL_BYTES - bytes);
		if (bytes == transfer->bytes && bytes < TAIL_BYTES)
			tail |= message->tail >> 8 * bytes;
	}
	message->tail = tail;

	bytes = first.length;
	barrier_var(offset);
	barrier_var(bytes);
	if (!is_head_contiguous || !first.base || offset > MAX_HEADER_BYTES)
		return last;
	if (bytes > max_bytes)
		bytes = max_bytes;
	if (bpf_probe_read_user(head + offset, bytes, first.base) == 0)
		message->head_bytes = offset + bytes;
	return last;
}

static __always_inline void keep_ending(struct exchange *exchange, struct buffer last)
{
	u64 bytes = last.length;

	exchange->ending_bytes = 0;
	if (exchange->response.head_bytes == exchange->response.bytes)
		return;
	barrier_var(bytes);
	if (bytes > MAX_ENDING_BYTES)
		bytes = MAX_ENDING_BYTES;
	if (bpf_probe_read_user(exchange->ending, bytes, last.base + last.length - bytes) == 0)
		exchange->ending_bytes = bytes;
}

static __always_inline bool starts_with_fastcgi_log(struct exchange *exchange)
{
	return *(u16 *)exchange->response_head == FASTCGI_LOG_PREFIX &&
	       *(u16 *)exchange->head == FASTCGI_BEGIN_PREFIX &&
	       exchange->response.head_bytes >= FASTCGI_HEADER_BYTES;
}

// Moves the kept start of a response past a STDERR record, if `last` holds what follows the record.
// PHP sends the backtrace of a fatal error before the status.
static __always_inline void skip_fastcgi_log(struct exchange *exchange, struct buffer last)
{
	u8 *header = (u8 *)exchange->response_head;
	u64 next = exchange->skipped_bytes + FASTCGI_HEADER_BYTES + (header[4] << 8 | header[5]) +
		   header[6];
	u64 left = exchange->response.bytes - next, bytes = left;

	if (left < FASTCGI_HEADER_BYTES || left > last.length)
		return;
	barrier_var(bytes);
	if (bytes > MAX_RESPONSE_HEAD_BYTES)
		bytes = MAX_RESPONSE_HEAD_BYTES;
	if (bpf_probe_read_user(header, bytes, last.base + last.length - left))
		return;
	exchange->skipped_bytes = next;
	exchange->response.head_bytes = bytes;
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

// ---- Owners of calls ---------------------------------------------------------------------------

// Returns the address of the current goroutine, or 0. Go keeps it in a register. In other programs,
// that register does not point to stack bounds that enclose the stack pointer.
static __always_inline u64 current_goroutine(struct thread *thread, struct pt_regs *registers)
{
	struct {
		u64 low, high;
	} stack = {};

	if (!thread || thread->lacks_goroutines)
		return 0;
	u64 address = BPF_CORE_READ(registers, GOROUTINE), pointer = BPF_CORE_READ(registers, sp);
	bpf_probe_read_user(&stack, sizeof(stack), (void *)address);
	if (stack.low <= pointer && pointer < stack.high &&
	    stack.high - stack.low <= MAX_GOROUTINE_STACK_BYTES)
		return address;
	thread->lacks_goroutines = 1;
	return 0;
}

// Returns the goroutine's errand, or else the thread's. A goroutine that never reads, like the
// writer of an HTTP client, runs on the same thread right after the goroutine that it works for.
static __always_inline struct errand current_errand(struct transfer *transfer)
{
	struct errand *errand = 0;

	if (transfer->goroutine.address)
		errand = bpf_map_lookup_elem(&goroutines, &transfer->goroutine);
	if (!errand && transfer->thread)
		errand = &transfer->thread->errand;
	return errand ? *errand : (struct errand){};
}

static __always_inline void take_errand(struct transfer *transfer, struct errand errand)
{
	struct thread *thread = transfer->thread;

	if (thread) {
		thread->reads_requests |= errand.request && !errand.call;
		thread->new_errands += !thread->new_errands || thread->errand.request != errand.request;
		thread->errand = errand;
	}
	if (transfer->goroutine.address)
		bpf_map_update_elem(&goroutines, &transfer->goroutine, &errand, BPF_ANY);
}

static __always_inline struct exchange *request_of(struct errand *errand)
{
	struct exchange *request = errand->request ? bpf_map_lookup_elem(&latest, &errand->socket) : 0;

	if (!request || request->id == errand->request)
		return request;
	return request->flags & FRAMED && request->id < errand->request ? request : 0;
}

// Returns a request's draw and SAMPLED flag. All streams of an HTTP/2 connection share one
// `request`, so each stream's draw is a hash of its ID.
static __always_inline struct inheritance sampling_of(struct exchange *request, u64 id,
						      struct settings *config)
{
	if (!(request->flags & FRAMED))
		return (struct inheritance){.draw = request->draw, .flags = request->flags & SAMPLED};
	u32 draw = (id * HASH_FACTOR >> 32) % CERTAIN;
	return (struct inheritance){.draw = draw, .flags = draw < config->sampled_chance ? SAMPLED : 0};
}

static __always_inline struct errand errand_after(struct exchange *call)
{
	return (struct errand){call->parent_socket, call->parent, call->id};
}

// Returns whether a new call belongs to the same request as `before`, the connection's previous
// call. An event loop may read several responses before it acts on the first. If that request has
// not yet acted on its response, it is assumed to be the one that uses the connection again.
static __always_inline bool keeps_connection(struct exchange *before, struct transfer *transfer)
{
	struct errand errand = errand_after(before);

	if (!transfer->thread || transfer->goroutine.address || before->last_tid != transfer->tid)
		return 0;
	if (before->read < transfer->thread->last_blocked)
		return 0;
	struct exchange *request = request_of(&errand);
	return request && !request->responded && request->last_call < before->read;
}

// Returns the request that the thread has just read and not yet acted on, or null. asyncio reads all
// ready requests before it runs their handlers, so the last of them gets the calls of all. Such
// requests must share one draw, or else a SAMPLED one would lack its calls. On threads that have lost
// no call to sampling, the draws stay independent, which gives better statistics.
static __always_inline struct exchange *ready_request(struct transfer *transfer)
{
	struct thread *thread = transfer->thread;

	if (!thread || transfer->goroutine.address || !thread->last_unsampled_response)
		return 0;
	struct errand errand = thread->errand;
	struct exchange *request = errand.call ? 0 : request_of(&errand);
	if (!request || request->flags & (FRAMED | PIPELINED) || request->read < thread->last_blocked)
		return 0;
	return request->last_call || request->responded ? 0 : request;
}

// Returns whether a request that is being answered may have made a call that was not SAMPLED. That
// is so if its event loop has just read the response to such a call, and was last handling another
// request.
static __always_inline bool may_lack_call(struct exchange *request, struct transfer *transfer)
{
	struct thread *thread = transfer->thread;

	if (!thread || transfer->goroutine.address)
		return 0;
	u64 read = thread->last_unsampled_response;
	return thread->errand.request != request->id && read > request->read &&
	       read > thread->last_blocked;
}

// Sets the request that a call is made for. `before` is the connection's previous call, or null.
static __always_inline void assign_call(struct exchange *call, struct exchange *before,
					struct connection *connection, struct transfer *transfer,
					struct settings *config)
{
	struct errand errand = current_errand(transfer);

	if (connection->connecting) {
		call->connecting = connection->connecting;
		call->connected = connection->connected;
		connection->connecting = 0;
		// Go may connect in a separate goroutine, so the connector may have no request.
		if (connection->connector.request || !errand.request)
			errand = connection->connector;
	} else if (before && before->parent != errand.request && keeps_connection(before, transfer)) {
		errand = errand_after(before);
	}
	call->previous = errand.call;
	struct exchange *request = request_of(&errand);
	if (!request)
		return;
	request->last_call = transfer->now;
	call->parent = errand.request;
	call->parent_socket = errand.socket;
	struct inheritance sampling = sampling_of(request, errand.request, config);
	call->draw = sampling.draw;
	call->flags = sampling.flags;
}

// Registers a call on a FRAMED or PIPELINED connection, so that its server can be traced too. One
// entry per connection is enough for that, so the previous entry is removed.
static __always_inline void announce_call(struct exchange *shared, u64 id, u32 draw, u32 flags)
{
	struct settings *config = only_entry(&settings);
	struct inheritance next = {shared->hop + 1, draw, flags & SAMPLED};

	if (!config || next.hop > config->max_hops)
		return;
	bpf_map_delete_elem(&calls, &shared->message_id);
	shared->message_id = id;
	bpf_map_update_elem(&calls, &id, &next, BPF_ANY);
}

// ---- Slow clients ------------------------------------------------------------------------------

// Returns whether a write has filled the send buffer, and the peer has not made room since.
static __always_inline bool is_full(struct sock *sk, u16 family)
{
	// A Unix socket never clears SOCK_NOSPACE.
	if (family == AF_UNIX)
		return BPF_CORE_READ(sk, sk_wmem_alloc.refs.counter) >= BPF_CORE_READ(sk, sk_sndbuf);
	return BPF_CORE_READ(sk, sk_socket, flags) & SOCK_NOSPACE_BIT;
}

// Returns whether the kernel has signaled room to a writer that ran out of it.
static __always_inline bool has_room_again(struct sock *sk, u16 family)
{
	if (family != AF_UNIX)
		return !is_full(sk, family);
	// This is the kernel's unix_writable().
	return BPF_CORE_READ(sk, sk_wmem_alloc.refs.counter) <= BPF_CORE_READ(sk, sk_sndbuf) >> 2;
}

// Notes when a blocked response has room again. Called when the client may have taken data.
static __noinline void look_for_room(struct exchange *exchange, struct sock *sk, u16 family)
{
	if (!exchange || !(exchange->flags & WRITE_BLOCKED) || exchange->room_returned > exchange->ended)
		return;
	// Read the clock first. If the server fills the socket again meanwhile, the time is then
	// before `ended`, and is ignored.
	u64 now = bpf_ktime_get_ns();
	if (has_room_again(sk, family))
		exchange->room_returned = now;
}

// Returns how long the server's writes have been blocked since `ended`. Once there is room again,
// any further delay is the server's own.
static __always_inline u64 blocked_ns(struct exchange *exchange, u64 now)
{
	u64 since = exchange->ended, until = exchange->room_returned;

	if (!(exchange->flags & WRITE_BLOCKED) || now <= since)
		return 0;
	return (since < until && until < now ? until : now) - since;
}

// A FRAMED connection has no single response, so its `ended` holds the last time at which it was
// seen to be blocked, or became unblocked.
static __always_inline void set_frames_blocked(struct exchange *framed, bool is_blocked, u64 now)
{
	if (!is_blocked && !(framed->flags & WRITE_BLOCKED))
		return;
	framed->client_ns += blocked_ns(framed, now);
	framed->ended = now;
	framed->flags = (framed->flags & ~WRITE_BLOCKED) | (is_blocked ? WRITE_BLOCKED : 0);
}

static __always_inline bool has_backlog(struct transfer *transfer)
{
	struct tcp_sock *tcp = (void *)transfer->sk;

	if (transfer->family == AF_UNIX)
		return 0;
	u32 unsent = BPF_CORE_READ(tcp, write_seq) - BPF_CORE_READ(tcp, snd_nxt);
	return (int)(unsent - transfer->bytes) >= MIN_BACKLOG_BYTES;
}

// ---- Data that TCP holds back -------------------------------------------------------------------

// Called after a server's write. Notes whether TCP keeps a partial segment for which the client has
// room. Nagle's algorithm does that until earlier data is acknowledged, and so do TCP_CORK and
// MSG_MORE until a timer expires.
static __noinline void note_hold(struct exchange *exchange, struct sock *sk, u64 now)
{
	struct tcp_sock *tcp = (void *)sk;

	if (exchange->family == AF_UNIX)
		return;
	u32 end = BPF_CORE_READ(tcp, write_seq), unsent = end - BPF_CORE_READ(tcp, snd_nxt);
	bool is_held = unsent && unsent < BPF_CORE_READ(tcp, mss_cache) &&
		       end - BPF_CORE_READ(tcp, snd_una) <= BPF_CORE_READ(tcp, snd_wnd);
	exchange->held_seq = end;
	exchange->held_since = is_held ? now : 0;
}

// Notes whether TCP has sent the data that it held back, and when. No tracepoint reports that, but
// the socket has the time of its latest transmission. That is the time of the release until another
// segment arrives or the server writes again, and this function runs at both.
static __noinline void note_release(struct exchange *exchange, struct sock *sk, u64 now,
				    bool has_written)
{
	struct tcp_sock *tcp = (void *)sk;
	u64 since = exchange->held_since;

	if (!since || now < since)
		return;
	bool is_sent = (int)(BPF_CORE_READ(tcp, snd_nxt) - exchange->held_seq) >= 0;
	if (!is_sent && now - since <= MAX_HOLD_NS)
		return;
	u64 time = is_sent ? BPF_CORE_READ(tcp, tcp_wstamp_ns) : now;
	// A new write has overwritten the time. The data left with it, unless an ACK came first.
	if (has_written && exchange->last_segment > since)
		time = exchange->last_segment;
	if (time > now)
		time = now;  // With pacing, the time is that of the next transmission.
	exchange->released = time - since <= MAX_HOLD_NS ? time : since;
	exchange->held_since = 0;
}

// ---- HTTP/2 ------------------------------------------------------------------------------------

// Starts an empty record about a FRAMED connection.
static __always_inline struct frame_scan *begin_scan(struct exchange *framed, u32 flags, u64 now)
{
	struct frame_scan *scan = only_entry(&frame_scans);

	if (!scan)
		return 0;
	__builtin_memset(scan, 0, __builtin_offsetof(struct frame_scan, record.data));
	scan->record.type = RECORD_FRAMES;
	scan->record.pid = framed->pid;
	scan->record.flags = flags | (framed->type == RECORD_CALL ? IS_CALL : 0);
	scan->record.flags |= (framed->flags & CLOSED_BY_SERVER) | (framed->held_since ? HELD : 0);
	scan->record.released = framed->released;
	scan->record.epoch = framed->id;
	scan->record.inode = framed->inode;
	scan->record.time = now;
	scan->record.blocked_ns = framed->client_ns + blocked_ns(framed, now);
	scan->record.hop = framed->hop;
	scan->record.family = framed->family;
	scan->record.port = framed->port;
	__builtin_memcpy(scan->record.address, framed->address, sizeof(framed->address));
	return scan;
}

// Reports that a FRAMED connection is OPEN, CLOSED or LOST.
static __noinline void report_framing(struct exchange *framed, u32 state)
{
	struct frame_scan *scan = begin_scan(framed, state, bpf_ktime_get_ns());

	if (scan)
		emit(&scan->record, __builtin_offsetof(struct frames, data));
}

static __always_inline bool has_room_for_frames(struct framing *framing, u64 now)
{
	u64 used = bpf_ringbuf_query(&records, BPF_RB_AVAIL_DATA);

	if (now > framing->second_began + SECOND_NS) {
		framing->second_began = now;
		framing->reported_bytes = 0;
	}
	bool is_quiet = framing->reported_bytes < QUIET_FRAME_BYTES_PER_SECOND;
	return used < (is_quiet ? 2 * CROWDED_RING_BYTES : CROWDED_RING_BYTES);
}

// Sets the owner of the streams that a write opens, as `assign_call` does for ordinary calls.
static __always_inline void assign_streams(struct frame_scan *scan, struct transfer *transfer,
					   struct settings *config)
{
	scan->errand = current_errand(transfer);
	scan->record.previous = scan->errand.call;
	if (transfer->is_server) {
		scan->record.flags |= has_backlog(transfer) ? BACKLOG : 0;
		return;
	}
	struct exchange *request = request_of(&scan->errand);
	if (!request)
		return;
	struct inheritance sampling = sampling_of(request, scan->errand.request, config);
	request->last_call = transfer->now;
	scan->record.parent = scan->errand.request;
	scan->record.draw = sampling.draw;
	scan->record.flags |= sampling.flags;
}

static __always_inline struct frame_position *position_of(struct exchange *framed,
							  struct transfer *transfer)
{
	return transfer->is_read ? &framed->framing.reads : &framed->framing.writes;
}

static __noinline bool prepare_frames(struct exchange *framed, struct transfer *transfer,
				      struct settings *config)
{
	struct frame_position *position = position_of(framed, transfer);
	u32 direction = transfer->is_read == transfer->is_server ? FROM_CLIENT : 0;
	struct frame_scan *scan = begin_scan(framed, direction, transfer->now);

	if (!scan || !has_room_for_frames(&framed->framing, transfer->now))
		return 0;
	struct frames *record = &scan->record;
	record->tid = transfer->tid;
	record->arrived = transfer->arrived;
	record->message_id = message_id(transfer);
	// A read that reaches a FIN advances the sequence number by one more than its bytes.
	if (transfer->family != AF_UNIX && position->has_begun &&
	    (u32)record->message_id - position->next_seq > 1)
		return 0;
	position->has_begun = 1;
	position->next_seq = record->message_id + transfer->bytes;

	scan->position = *position;
	begin_cursor(&scan->data, transfer);
	scan->socket = (u64)transfer->sk;
	scan->is_read = transfer->is_read;
	scan->is_server = transfer->is_server;
	if (!transfer->is_read)
		assign_streams(scan, transfer, config);
	if (!transfer->is_read && transfer->is_server)
		set_frames_blocked(framed, is_full(transfer->sk, transfer->family), transfer->now);
	return 1;
}

static __noinline bool emit_frames(struct exchange *framed, struct transfer *transfer)
{
	struct frame_position *position = position_of(framed, transfer);
	struct frame_scan *scan = only_entry(&frame_scans);

	if (!scan)
		return 0;
	struct frames *record = &scan->record;
	if (scan->has_new_errand)
		take_errand(transfer, scan->errand);
	if (scan->has_headers && !transfer->is_server)
		announce_call(framed, record->message_id, record->draw, record->flags);

	if (transfer->family != AF_UNIX)
		record->message_id -= bytes_into_frame(position);
	if (is_in_payload(position) && keeps_payload(position->header[3]))
		record->flags |= CONTINUES_PAYLOAD;
	if (framed->last_call)
		record->flags |= HAS_CALLS;
	*position = scan->position;
	if (!record->size)
		return 1;
	u64 size = __builtin_offsetof(struct frames, data) + (u64)record->size;
	framed->framing.reported_bytes += size;
	barrier_var(size);
	return size <= sizeof(*record) &&
	       bpf_ringbuf_output(&records, record, size, BPF_RB_NO_WAKEUP) == 0;
}

// Reports the frames of a read or a write. Returns false if any were missed. The three steps do not
// call each other, because older kernels allow only 512 bytes of stack for a whole chain of calls.
static __always_inline bool report_frames(struct exchange *framed, struct transfer *transfer,
					  struct settings *config)
{
	return prepare_frames(framed, transfer, config) && scan_frames() && emit_frames(framed, transfer);
}


// ---- Exchanges ---------------------------------------------------------------------------------

// Returns FRAMED or PIPELINED if a connection carries several exchanges at once, in a protocol
// whose responses can be matched with their requests. Otherwise returns 0.
static __always_inline u32 multiplexing_of(struct exchange *exchange, struct connection *connection)
{
	if (exchange->request.head_bytes < FRAME_HEADER_BYTES ||
	    exchange->id < connection->lost + SECOND_NS)
		return 0;
	if (connection->is_shared && exchange->head[0] == '*')
		return PIPELINED;
	return starts_with_frame((u8 *)exchange->head) ? FRAMED : 0;
}

// Reports an exchange with a probability that is proportional to its duration: all slow exchanges,
// and a sample of the others. A SAMPLED request that has made calls is always reported, and so are
// its calls.
static __noinline void report_exchange(struct exchange *exchange, struct settings *config)
{
	bool is_front = exchange->type == RECORD_REQUEST && exchange->hop == 0;
	u64 keep_ns = config->keep_ns[is_front ? 0 : 1];
	u64 ended = exchange->released > exchange->ended ? exchange->released : exchange->ended;
	u64 ns = (ended && !exchange->held_since ? ended : bpf_ktime_get_ns()) - exchange->began;
	u64 size = __builtin_offsetof(struct exchange, head) + exchange->request.head_bytes;
	u64 chance = ns < keep_ns ? ns * CERTAIN / keep_ns : CERTAIN;
	bool involves_call = !is_front || exchange->last_call || exchange->previous;

	if (involves_call && chance < config->sampled_chance)
		chance = config->sampled_chance;
	// An exchange that was reported as OPEN must be reported again, even if the settings have changed.
	if (chance < exchange->chance)
		chance = exchange->chance;
	if (exchange->draw >= chance && !(involves_call && exchange->flags & SAMPLED))
		return;
	exchange->chance = chance;
	barrier_var(size);
	if (size <= __builtin_offsetof(struct exchange, parent_socket))
		emit(exchange, size);
}

static __always_inline void end_multiplexing(struct exchange *shared, u32 state)
{
	if (shared->type == RECORD_CALL)
		bpf_map_delete_elem(&calls, &shared->message_id);
	if (shared->flags & FRAMED)
		report_framing(shared, state);
}

// Reports an exchange to which nothing more can be added.
static __always_inline void close_exchange(struct exchange *exchange, struct settings *config)
{
	exchange->flags &= ~(OPEN | UNREAD);
	if (exchange->flags & (FRAMED | PIPELINED))
		end_multiplexing(exchange, CLOSED);
	else if (exchange->responded && exchange->confirmed >= config->exchanges_since)
		report_exchange(exchange, config);
}

// Returns whether the connection has turned out to be FRAMED or PIPELINED.
static __always_inline bool begin_exchange(struct transfer *transfer, struct exchange *before,
					   struct connection *connection, struct settings *config)
{
	struct exchange *exchange = only_entry(&scratch);
	struct sock *sk = transfer->sk;

	if (!exchange)
		return 0;
	__builtin_memset(exchange, 0, __builtin_offsetof(struct exchange, response_head));
	exchange->parent_socket = exchange->last_segment = 0;
	exchange->type = transfer->is_server ? RECORD_REQUEST : RECORD_CALL;
	exchange->pid = transfer->pid;
	exchange->first_tid = exchange->last_tid = transfer->tid;
	exchange->id = exchange->read = exchange->confirmed = transfer->now;
	exchange->response_seq = sequence_number(sk, !transfer->is_server);
	exchange->message_id = message_id(transfer);
	exchange->began = exchange->completed = transfer->arrived;
	exchange->inode = connection->inode;
	exchange->preceding = before ? before->id : 0;
	exchange->hop = transfer->hop;
	exchange->draw = bpf_get_prandom_u32() % CERTAIN;
	exchange->flags = exchange->draw < config->sampled_chance ? SAMPLED : 0;

	if (!transfer->is_server) {
		assign_call(exchange, before, connection, transfer, config);
		struct inheritance next = {transfer->hop + 1, exchange->draw, exchange->flags};
		if (next.hop <= config->max_hops)
			bpf_map_update_elem(&calls, &exchange->message_id, &next, BPF_ANY);
	} else {
		struct inheritance *caller =
			transfer->hop ? bpf_map_lookup_elem(&calls, &exchange->message_id) : 0;
		struct exchange *ready = transfer->hop ? 0 : ready_request(transfer);

		if (caller) {
			exchange->draw = caller->draw;
			exchange->flags = caller->flags;
		} else if (ready) {
			exchange->draw = ready->draw;
			exchange->flags = ready->flags & SAMPLED;
		}
		if ((!before || before->flags & WRITE_BLOCKED) && is_full(sk, transfer->family))
			exchange->flags |= BEHIND_BLOCKED;
		take_errand(transfer, (struct errand){(u64)sk, exchange->id});
	}
	if (transfer->family != AF_UNIX && is_subflow(sk))
		exchange->flags |= MULTIPATH;
	describe_server(exchange, transfer);
	add_part(&exchange->request, exchange->head, MAX_HEAD_BYTES, transfer);
	u32 multiplexing = multiplexing_of(exchange, connection);
	if (multiplexing) {
		bool is_blocked = exchange->flags & BEHIND_BLOCKED;

		exchange->flags = multiplexing;
		set_frames_blocked(exchange, is_blocked, transfer->now);
		exchange->framing = (struct framing){};
	}
	bpf_map_update_elem(&latest, &sk, exchange, BPF_ANY);
	return multiplexing;
}

static __always_inline void continue_request(struct exchange *exchange, struct transfer *transfer,
					     struct connection *connection)
{
	bool has_arrival = transfer->is_read && transfer->arrived < transfer->now;
	bool is_new_message = has_arrival && transfer->arrived > exchange->read + MESSAGE_GAP_NS;

	if (is_new_message && exchange->request.bytes < MAX_SMALL_REQUEST_BYTES)
		exchange->flags |= OUT_OF_TURN;
	if (is_new_message && transfer->arrived > exchange->read + MIN_STREAM_NS)
		exchange->flags |= STREAM;
	if (!transfer->is_read && exchange->parent) {
		u64 owner = current_errand(transfer).request;

		if (owner && owner != exchange->parent &&
		    exchange->request.bytes < MAX_SMALL_REQUEST_BYTES) {
			exchange->flags |= OUT_OF_TURN;
			connection->is_shared = 1;
		}
	}
	if (has_arrival || !transfer->is_read)
		exchange->completed = transfer->arrived;
	if (transfer->is_read)
		take_errand(transfer, (struct errand){(u64)transfer->sk, exchange->id});
	add_part(&exchange->request, exchange->head, MAX_HEAD_BYTES, transfer);
}

static __always_inline void begin_response(struct exchange *exchange, struct transfer *transfer,
					   u64 time)
{
	exchange->responded = exchange->ended = time;
	if (!transfer->is_server) {
		exchange->read = transfer->now;
		bpf_map_delete_elem(&calls, &exchange->message_id);
		if (transfer->thread && !(exchange->flags & SAMPLED))
			transfer->thread->last_unsampled_response = transfer->now;
		return;
	}
	exchange->previous = current_errand(transfer).call;
	if (may_lack_call(exchange, transfer))
		exchange->flags &= ~SAMPLED;
	struct counters *counts = only_entry(&counters);
	if (counts && exchange->hop == 0)
		counts->responses++;
}

// Moves the end of a response to the time of a transfer.
static __always_inline void extend_response(struct exchange *exchange, struct transfer *transfer)
{
	// On loopback, a response can arrive before the system call that sent the request returns.
	u64 earliest = exchange->ended ?: exchange->began;
	u64 time = transfer->arrived > earliest ? transfer->arrived : transfer->now;

	if (!exchange->responded) {
		begin_response(exchange, transfer, time);
	} else if (transfer->bytes && transfer->is_server && has_backlog(transfer)) {
		exchange->client_ns += time - exchange->ended;
	} else if (exchange->flags & WRITE_BLOCKED) {
		exchange->client_ns += blocked_ns(exchange, time);
	} else if (!exchange->paused && time - exchange->ended >= MIN_PAUSE_NS) {
		exchange->paused = exchange->released > exchange->ended ? exchange->released :
									  exchange->ended;
		exchange->paused_bytes = exchange->response.bytes;
		exchange->paused_tail = exchange->response.tail;
	}
	exchange->ended = time;
	exchange->last_tid = transfer->tid;
}

static __always_inline void continue_response(struct exchange *exchange, struct transfer *transfer)
{
	extend_response(exchange, transfer);
	exchange->flags &= ~WRITE_BLOCKED;
	if (transfer->is_read)
		take_errand(transfer, errand_after(exchange));
	else if (is_full(transfer->sk, transfer->family))
		exchange->flags |= WRITE_BLOCKED;  // Few servers retry after a short write.
	struct buffer last = add_part(&exchange->response, exchange->response_head,
				      MAX_RESPONSE_HEAD_BYTES, transfer);
	keep_ending(exchange, last);
	for (int index = 0; index < MAX_FASTCGI_LOGS && starts_with_fastcgi_log(exchange); index++)
		skip_fastcgi_log(exchange, last);
}

// Notes that the current thread cannot write to a client, because the send buffer is full. The
// thread is going to sleep, or has got EAGAIN.
static __noinline void block_on_client(struct sock *sk, struct thread *thread, u64 now)
{
	struct exchange *exchange = bpf_map_lookup_elem(&latest, &sk);

	if (!exchange || exchange->type != RECORD_REQUEST || exchange->inode != inode_of(sk))
		return;
	if (exchange->flags & FRAMED)
		set_frames_blocked(exchange, 1, now);
	if (exchange->flags & (FRAMED | PIPELINED))
		return;
	struct pt_regs *registers = user_registers(bpf_get_current_task_btf());
	struct transfer transfer = {
		.sk = sk,
		.thread = thread,
		.goroutine = {thread->pid, current_goroutine(thread, registers)},
		.now = now,
		.arrived = now,
		.tid = thread->tid,
		.is_server = 1,
	};
	extend_response(exchange, &transfer);
	exchange->flags |= WRITE_BLOCKED;
}

// Returns whether a message is MySQL's COM_STMT_CLOSE, which gets no response. Without this check,
// the next query would seem to have begun with that message, and to belong to the same request.
static __always_inline bool expects_no_response(struct exchange *exchange)
{
	return exchange->request.bytes == STATEMENT_CLOSE_BYTES &&
	       (*(u64 *)exchange->head & 0xffffffffff) == STATEMENT_CLOSE_PREFIX;
}

// Adds a transfer to the connection's current exchange, or begins a new exchange. Returns whether
// the connection has turned out to be FRAMED or PIPELINED.
static __always_inline bool take_turn(struct exchange *exchange, struct transfer *transfer,
				      struct connection *connection, struct settings *config)
{
	if (transfer->is_read != transfer->is_server) {
		if (exchange)
			continue_response(exchange, transfer);
		else  // The response is untraced. Its client may have delayed an unread request.
			connection->arrival.time = 0;
		return 0;
	}
	if (exchange && !exchange->responded && !expects_no_response(exchange)) {
		continue_request(exchange, transfer, connection);
		return 0;
	}
	if (exchange)
		close_exchange(exchange, config);
	return begin_exchange(transfer, exchange, connection, config);
}
