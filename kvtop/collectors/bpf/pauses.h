// SPDX-License-Identifier: MIT OR GPL-2.0-only
//
// Uses TCP's state to recover what happened to a request during a pause, while the hooks were
// detached. Otherwise no request could appear to take longer than the time between two pauses, and
// that time is shortest for a busy server.

#pragma once

#include "common.h"
#include "exchanges.h"

// A request that ends in a pause counts only if its latency is known to within a quarter.
#define MIN_LATENCY_PER_UNCERTAINTY 4

// Returns the latest time at which a TCP socket's newest data can have arrived.
static __noinline u64 latest_arrival(struct sock *sk, u64 now, struct settings *config)
{
	u32 received = BPF_CORE_READ((struct inet_connection_sock *)sk, icsk_ack.lrcvtime);
	int whole_jiffies = (u32)bpf_jiffies64() - received - 1;

	return received && whole_jiffies > 0 ? now - whole_jiffies * config->jiffy_ns : now;
}

static __always_inline bool may_outlast_pause(struct exchange *exchange)
{
	return !exchange->responded && exchange->family != AF_UNIX &&
	       !(exchange->flags & (FRAMED | PIPELINED | MULTIPATH));
}

// Returns whether part of the response was transferred unseen. The last `bytes` bytes belong to the
// current transfer, so they do not count as missed.
static __always_inline bool has_missed_response(struct exchange *exchange, struct sock *sk, u32 bytes)
{
	return sequence_number(sk, exchange->type == RECORD_CALL) - bytes != exchange->response_seq;
}

static __always_inline void mark_as_spanning(struct exchange *exchange)
{
	exchange->flags = (exchange->flags & ~SAMPLED) | SPANS_PAUSE;
}

// Marks an exchange from before a pause as up to date if it has missed no data. Returns whether it
// did so.
static __noinline bool carry_over(struct exchange *exchange, struct sock *sk, u32 response_bytes)
{
	if (!may_outlast_pause(exchange) || has_missed_response(exchange, sk, response_bytes))
		return 0;
	u32 request_end = exchange->message_id + exchange->request.bytes;
	// A FIN advances the sequence number by one.
	if (sequence_number(sk, exchange->type == RECORD_REQUEST) - request_end > 1)
		return 0;
	exchange->confirmed = bpf_ktime_get_ns();
	mark_as_spanning(exchange);
	return 1;
}

// Reports an exchange that was answered or closed during a pause, if its latency is known well
// enough. Its end is taken to be the last time at which it was known to have no response.
static __always_inline void end_unseen(struct exchange *exchange, u64 now, struct settings *config)
{
	struct counters *counts = only_entry(&counters);
	u64 uncertainty = now - exchange->confirmed;

	if (exchange->confirmed < exchange->completed + MIN_LATENCY_PER_UNCERTAINTY * uncertainty)
		return;
	exchange->responded = exchange->ended = exchange->confirmed;
	if (exchange->type == RECORD_CALL)
		exchange->read = exchange->ended;
	else if (counts && !exchange->hop)
		counts->responses++;
	exchange->flags &= ~(OPEN | UNREAD);
	mark_as_spanning(exchange);
	report_exchange(exchange, config);
}

struct check {
	// All exchanges use the same time. Otherwise a call could seem to end after its own
	// request.
	u64 began;
	int unanswered;
};

static long check_exchange(void *map, u64 *socket, struct exchange *exchange, struct check *check)
{
	struct settings *config = only_entry(&settings);
	struct sock *sk = (void *)*socket;

	if (!config)
		return 1;
	if (!may_outlast_pause(exchange))
		return 0;
	if (inode_of(sk) != exchange->inode || has_missed_response(exchange, sk, 0)) {
		end_unseen(exchange, bpf_ktime_get_ns(), config);
	} else if (carry_over(exchange, sk, 0)) {
		exchange->confirmed = check->began;
		check->unanswered += exchange->type == RECORD_REQUEST && !exchange->hop;
		return 0;
	}
	bpf_map_delete_elem(map, socket);
	return 0;
}

// User space runs this during a pause. It returns how many requests to the user's targets still
// have no response.
SEC("raw_tp")
int check_unanswered(void *context)
{
	struct check check = { .began = bpf_ktime_get_ns() };

	bpf_for_each_map_elem(&latest, check_exchange, &check, 0);
	return check.unanswered;
}
