// SPDX-License-Identifier: MIT OR GPL-2.0-only
//
// Finds the frames of cleartext HTTP/2 (RFC 9113) in the data of a read or a write. It keeps the
// frame headers and the header blocks, and skips all other payloads.
//
// `struct frames` is mirrored in ../requests/streams.py.

#pragma once

#include "common.h"
#include "cursor.h"
#include "threads.h"

#define FRAME_HEADER_BYTES 9
// The frame size that every peer must accept. In practice, only DATA frames are ever larger.
#define DEFAULT_MAX_FRAME_BYTES 16384
// The limit on what is kept of one read or write. It fits the headers of about a hundred requests.
#define MAX_KEPT_BYTES 16384
#define MAX_BYTES_PER_STEP 4096
// Bounds the running time of a hook. Each buffer, frame header and payload takes a step.
#define MAX_STEPS 1024
// "PRI * HT", the start of the client's connection preface.
#define PREFACE_PREFIX 0x5448202a20495250
#define PREFACE_BYTES 24

enum frame_type {
	FRAME_DATA,
	FRAME_HEADERS,
	FRAME_PRIORITY,
	FRAME_RST_STREAM,
	FRAME_SETTINGS,
	FRAME_PUSH_PROMISE,
	FRAME_PING,
	FRAME_GOAWAY,
	FRAME_WINDOW_UPDATE,
	FRAME_CONTINUATION,
	LAST_REGISTERED_FRAME = 0x10,
	// The preface is reported as a frame of this type.
	FRAME_PREFACE = 0xff,
};

enum { END_HEADERS = 4, FLAGS_OF_DATA = 0x09, FLAGS_OF_HEADERS = 0x2d };

// The position of one direction of a connection within its current frame.
struct frame_position {
	u8 header[2 * FRAME_HEADER_BYTES];  // The verifier cannot see that half of this is enough.
	bool has_begun;
	u32 header_bytes, payload_left;
	// For TCP: the sequence number of the next byte.
	u32 next_seq;
};

// The record of one read or write.
struct frames {
	u32 type, pid, tid, flags;
	// The ID of the connection's entry in `latest`. No frame is missing between records with
	// the same epoch.
	u64 epoch;
	u64 inode, time, arrived;
	// The message ID of the frame in which the read or write begins.
	u64 message_id;
	// For a write, these mean the same as in `struct exchange`.
	u64 parent, previous;
	// How long the server's writes to this connection have been blocked so far.
	u64 blocked_ns;
	// When TCP last released data that it had held back (`note_release`).
	u64 released;
	u32 draw, hop;
	u16 family, port;
	u32 size;
	u8 address[16];
	u8 data[MAX_KEPT_BYTES + MAX_BYTES_PER_STEP];
};

struct frame_scan {
	struct frame_position position;
	struct data_cursor data;
	// What the thread is working on. Reading a frame of a stream switches it to that stream.
	struct errand errand;
	u64 socket;
	u32 complete_frames;
	bool is_read, is_server, has_headers, has_new_errand;
	struct frames record;
};

struct stream {
	u64 inode, number;
};

MAP(frame_scans, PERCPU_ARRAY, 1, u32, struct frame_scan);
// For each stream, the errand that a thread takes when it reads one of the stream's frames.
MAP(streams, LRU_HASH, 8192, struct stream, struct errand);

static __always_inline u32 frame_length(u8 *header)
{
	return header[0] << 16 | header[1] << 8 | header[2];
}

static __always_inline u32 frame_stream(u8 *header)
{
	return (u32)header[5] << 24 | header[6] << 16 | header[7] << 8 | header[8];
}

// Returns whether a message starts with bytes that are valid HTTP/2 and unlikely in any other
// protocol. `head` must be aligned.
static __always_inline bool starts_with_frame(u8 *head)
{
	if (*(u64 *)head == PREFACE_PREFIX)
		return 1;
	if (head[0])
		return 0;
	u32 length = frame_length(head), stream = frame_stream(head);
	u8 type = head[3], flags = head[4];
	if (type == FRAME_HEADERS)
		return length && flags & END_HEADERS && !(flags & ~FLAGS_OF_HEADERS) && stream & 1;
	if (type == FRAME_PING)
		return length == 8 && flags <= 1 && !stream;
	return type == FRAME_WINDOW_UPDATE && length == 4 && !flags && !stream;
}

// Returns whether these bytes can be a frame header. If not, the scan is in the middle of a
// payload, or the protocol is not HTTP/2.
static __always_inline bool is_frame_header(u8 *header)
{
	u32 length = frame_length(header), stream = frame_stream(header);
	u8 type = header[3], flags = header[4];

	if (stream >> 31)
		return 0;
	if (type == FRAME_DATA)
		return stream && !(flags & ~FLAGS_OF_DATA);
	if (type == FRAME_HEADERS && !stream)
		return 0;
	return type <= LAST_REGISTERED_FRAME && length <= DEFAULT_MAX_FRAME_BYTES &&
	       !(flags & ~FLAGS_OF_HEADERS);
}

static __always_inline bool keeps_payload(u8 type)
{
	return type == FRAME_HEADERS || type == FRAME_CONTINUATION || type == FRAME_PUSH_PROMISE;
}

static __always_inline bool is_in_payload(struct frame_position *position)
{
	return position->header_bytes == FRAME_HEADER_BYTES;
}

static __always_inline u32 bytes_into_frame(struct frame_position *position)
{
	if (!is_in_payload(position))
		return position->header_bytes;
	return FRAME_HEADER_BYTES + frame_length(position->header) - position->payload_left;
}

static __always_inline bool keep_frame_header(struct frame_scan *scan)
{
	u64 size = scan->record.size;

	barrier_var(size);
	if (size > MAX_KEPT_BYTES)
		return 0;
	__builtin_memcpy(scan->record.data + size, scan->position.header, FRAME_HEADER_BYTES);
	scan->record.size = size + FRAME_HEADER_BYTES;
	return 1;
}

// Registers a stream at its request's HEADERS frame, and takes the stream's errand on a read. A
// stream's ID is the time of the record with that frame, plus the number of frames before it there.
static __always_inline void follow_stream(struct frame_scan *scan, u8 type)
{
	struct stream stream = {scan->record.inode, frame_stream(scan->position.header)};
	u64 id = scan->record.time + scan->complete_frames;

	if (type == FRAME_HEADERS && scan->is_read == scan->is_server) {
		struct errand errand = {scan->socket, id};

		if (!scan->is_server)
			errand = (struct errand){scan->errand.socket, scan->errand.request, id};
		bpf_map_update_elem(&streams, &stream, &errand, BPF_NOEXIST);
		scan->has_headers = 1;
	}
	struct errand *errand = scan->is_read ? bpf_map_lookup_elem(&streams, &stream) : 0;
	if (errand) {
		scan->errand = *errand;
		scan->has_new_errand = 1;
	}
}

// A frame whose payload is skipped is reported only at its last byte, because that is when a
// response ends.
static __always_inline bool end_frame(struct frame_scan *scan)
{
	u8 type = scan->position.header[3];

	if (!keeps_payload(type) && !keep_frame_header(scan))
		return 0;
	if (type == FRAME_HEADERS || type == FRAME_DATA)
		follow_stream(scan, type);
	scan->position.header_bytes = 0;
	scan->complete_frames++;
	return 1;
}

static __always_inline bool begin_payload(struct frame_scan *scan)
{
	u8 *header = scan->position.header;

	if (*(u64 *)header == PREFACE_PREFIX) {
		__builtin_memset(header, 0, FRAME_HEADER_BYTES);
		header[2] = PREFACE_BYTES - FRAME_HEADER_BYTES;
		header[3] = FRAME_PREFACE;
	} else if (!is_frame_header(header)) {
		return 0;
	}
	scan->position.payload_left = frame_length(header);
	return !keeps_payload(header[3]) || keep_frame_header(scan);
}

// The next two functions return how many of the available bytes they used, or 0 on failure.

static __always_inline u64 scan_header(struct frame_scan *scan, u64 available)
{
	u64 offset = scan->position.header_bytes, bytes = FRAME_HEADER_BYTES - offset;

	if (bytes > available)
		bytes = available;
	barrier_var(offset);
	barrier_var(bytes);
	if (offset >= FRAME_HEADER_BYTES || bytes > FRAME_HEADER_BYTES ||
	    bpf_probe_read_user(scan->position.header + offset, bytes, scan->data.buffer.base))
		return 0;
	scan->position.header_bytes = offset + bytes;
	return offset + bytes < FRAME_HEADER_BYTES || begin_payload(scan) ? bytes : 0;
}

static __always_inline u64 scan_payload(struct frame_scan *scan, u64 available)
{
	u64 size = scan->record.size, bytes = scan->position.payload_left;

	if (bytes > available)
		bytes = available;
	if (keeps_payload(scan->position.header[3])) {
		barrier_var(size);
		barrier_var(bytes);
		if (bytes > MAX_BYTES_PER_STEP)
			bytes = MAX_BYTES_PER_STEP;
		if (size > MAX_KEPT_BYTES ||
		    bpf_probe_read_user(scan->record.data + size, bytes, scan->data.buffer.base))
			return 0;
		scan->record.size = size + bytes;
	}
	scan->position.payload_left -= bytes;
	return bytes;
}

// The next two functions are not static, so the verifier checks each once instead of once per call.

__noinline int scan_step(void)
{
	struct frame_scan *scan = only_entry(&frame_scans);

	if (!scan)
		return SCAN_FAILED;
	if (!scan->data.buffer.length)
		return next_buffer(&scan->data);
	u64 available = available_bytes(&scan->data);
	u64 used = is_in_payload(&scan->position) ? scan_payload(scan, available) :
						    scan_header(scan, available);
	if (!used)
		return SCAN_FAILED;
	advance_cursor(&scan->data, used);
	if (is_in_payload(&scan->position) && !scan->position.payload_left && !end_frame(scan))
		return SCAN_FAILED;
	return scan->data.bytes_left ? SCAN_GOES_ON : SCAN_DONE;
}

// Fills the record in `frame_scans`. Returns whether the record has all frames of the transfer.
__noinline int scan_frames(void)
{
#pragma nounroll
	for (u32 step = 0; step < MAX_STEPS; step++) {
		int result = scan_step();

		if (result != SCAN_GOES_ON)
			return result == SCAN_DONE;
	}
	return 0;
}
