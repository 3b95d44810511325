// SPDX-License-Identifier: MIT OR GPL-2.0-only
//
// Reads CPython's frames (3.11 and newer) whenever one of perf's events takes a sample. It needs
// Linux 5.17. scripts/build-bpf.sh compiles this file.
//
// The target's memory is untrusted, and so is the struct layout, which kvtop's sampler has read
// from that memory. At worst, either can make this program copy a bounded amount of the same
// process's memory.

#include "helpers.h"

#define MAX_FRAMES 1024
// Twice MAX_FRAMES, because a call from C adds a frame that is not reported.
#define MAX_STEPS_THROUGH_FRAMES (2 * MAX_FRAMES)
#define MAX_STEPS_THROUGH_THREADS 4096
// If the search for a thread's frames fails, the next search waits this long for each step that was
// taken. A step takes about 0.1 us, so a C library's thread spends at most 1% of its time on it.
#define PAUSE_NS_PER_STEP 10000
#define MAX_FORKS_FROM_WATCHED 3
#define THREAD_SLOTS 8192
#define CODE_SLOTS (1 << 17)
#define SLOTS_OF_WALK 64
// The sampled thread waits while this program runs. So after an initial burst of BURST_NS, the
// program uses at most 1/TIME_PER_OWN_TIME of a CPU, whatever the sampling frequency and the stack
// depth. Samples beyond that budget are reported without frames.
#define TIME_PER_OWN_TIME 20
#define BURST_NS 100000000ull

// The most that is read from the start of a frame, a code object or a string object. It is also the
// mask for offsets into those objects.
#define MAX_HEADER_BYTES 0xff
#define MAX_NAME_LENGTH 200
#define MAX_FILE_LENGTH 512
#define MAX_STRINGS_BYTES 0xfff
#define MAX_LINE_TABLE_BYTES (24 << 10)
// Once a sample has copied this much of code objects, it leaves the rest to later samples.
#define MAX_COPIED_BYTES_PER_SAMPLE (128 << 10)
#define MAX_HASHED_WORDS (MAX_FILE_LENGTH * 4 / 8)

#define POINTER_TAG_BITS 3
#define FIRST_OWNER_WITHOUT_CODE 3
#define INSTRUCTION_BYTES 2
// A reported frame is one word: the ID of its code object, its instruction index, and this flag.
#define CALLED_FROM_C 1
#define CODE_ID_SHIFT 20
#define MAX_INSTRUCTION ((1 << (CODE_ID_SHIFT - 1)) - 1)

enum record_type { RECORD_STACK, RECORD_CODE };

// This struct and `struct code_header` are mirrored in ../../runtimes/python/kernel_copies.py.
struct layout {
	u64 first_interpreter_pointer, code_type;
	u64 interpreter_next, interpreter_threads;
	u64 thread_next, thread_native_id, thread_frame, has_cframe, cframe_frame;
	u64 frame_previous, frame_code, frame_instruction, frame_owner, frame_is_entry;
	u64 code_name, code_file, code_first_line, code_line_table, code_bytecode;
	u64 object_type, object_size, bytes_data;
	u64 string_length, string_kind_bit, string_compact_bit, string_ascii_bit;
	u64 string_ascii_data, string_compact_data;
};

struct process {
	// The start of the stack changes with execve(2) and PID reuse, but not with a fork.
	u64 start_stack;
	struct layout layout;
};

struct code_header {
	u8 type, name_width, file_width;
	u32 first_line;
	u64 id;
	u16 name_bytes, file_bytes;
	u32 line_table_bytes;
	u32 pid;  // of the process that it was copied from
};

struct code {
	struct code_header header;
	// The name, the file and the line table, one after the other.
	char data[MAX_STRINGS_BYTES + 1 + MAX_LINE_TABLE_BYTES];
};

// Mirrored in python_program.py. The frames follow, the innermost first.
struct stack_header {
	u8 type;
	bool is_truncated;
	u16 depth;
	u32 tid;
	u64 time;
};

struct string {
	u64 data;
	u32 length, width;
};

// A cached ID of a code object. It is valid only during the walk that began at `time`, in which the
// object is known to be alive.
struct met_code {
	u64 time, address, id;
};

// The state of one stack walk. It is in a map, because on the stack the verifier would track each
// value through the loops.
struct walk {
	u64 interpreter, thread_state, frame, steps;
	u64 user, copied_bytes, file_address, file_hash, text_hash;
	// The rate limiter's state: when the time of this CPU's earlier walks will be paid off.
	u64 paid_at;
	struct met_code met[SLOTS_OF_WALK];
	u32 pid, native_id;
	bool is_inconsistent;
	struct string name, file;
	char frame_bytes[MAX_HEADER_BYTES + 9], code_bytes[MAX_HEADER_BYTES + 9];
	char string_bytes[MAX_HEADER_BYTES + 9];
	u64 text[MAX_HASHED_WORDS + 1];
	struct stack_header header;
	u64 frames[MAX_FRAMES];
};

struct reader {
	struct process *process;
	struct walk *walk;
};

struct thread {
	u64 tid, state, search_due_at;
};

// The inode of kvtop's PID namespace, or 0 for the initial one.
MAP(pid_namespace, ARRAY, 1, u32, u32);
MAP(processes, LRU_HASH, 8192, u32, struct process);
// Two direct-mapped caches. They take no lock, because a sample may be taken in an NMI.
MAP(threads, ARRAY, THREAD_SLOTS, u32, struct thread);
MAP(copied_code, ARRAY, CODE_SLOTS, u32, u64);
MAP(walks, PERCPU_ARRAY, 1, u32, struct walk);
MAP(code_scratch, PERCPU_ARRAY, 1, u32, struct code);

// User space sets the size.
struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
} records SEC(".maps");

static __always_inline u64 word_at(u64 address)
{
	u64 value;

	bpf_probe_read_user(&value, sizeof(value), (void *)address);  // It is 0 after a failure.
	return value;
}

static __always_inline u64 member(const char *header, u64 offset)
{
	return *(u64 *)(header + (offset & MAX_HEADER_BYTES));
}

static __always_inline u64 bits_at(const char *header, u64 bit)
{
	return member(header, bit / 8) >> bit % 8;
}

static __always_inline bool read_header(char *header, u64 bytes, u64 address)
{
	return !bpf_probe_read_user(header, bytes & MAX_HEADER_BYTES, (void *)address);
}

static __always_inline u64 at_most(u64 value, u64 limit)
{
	barrier_var(value);
	return value < limit ? value : limit;
}

static __always_inline u64 mixed(u64 hash, u64 value)
{
	hash = (hash ^ value) * HASH_FACTOR;
	return hash ^ hash >> 32;
}

// ---- Code objects ------------------------------------------------------------------------------

static long hash_word(u32 index, struct reader *reader)
{
	struct walk *walk = reader->walk;

	walk->text_hash = mixed(walk->text_hash, walk->text[at_most(index, MAX_HASHED_WORDS)]);
	return 0;
}

// Locates the characters of a string, and returns a hash of its size and of all characters that
// may be reported. Forks put their strings at the same addresses, and paths often end alike.
static __noinline u64 find_string(struct reader *reader, u64 address, struct string *string)
{
	struct layout *layout = &reader->process->layout;
	char *header = reader->walk->string_bytes;
	u64 *text = reader->walk->text;

	string->length = 0;
	if (!read_header(header, layout->string_ascii_data, address))
		return 0;
	string->length = member(header, layout->string_length);
	string->width = bits_at(header, layout->string_kind_bit) & 7;
	string->data = address + layout->string_compact_data;
	if (!(bits_at(header, layout->string_compact_bit) & 1))  // A subclass of str.
		string->data = word_at(string->data);
	else if (bits_at(header, layout->string_ascii_bit) & 1)
		string->data = address + layout->string_ascii_data;

	u64 bytes = (u64)string->length * string->width;
	u64 hashed = at_most(bytes, 8 * MAX_HASHED_WORDS);
	text[hashed / 8] = 0;  // The string may end within this word.
	bpf_probe_read_user(text, hashed, (void *)string->data);
	reader->walk->text_hash = mixed(0, bytes);
	bpf_loop(hashed / 8 + 1, hash_word, reader, 0);
	return reader->walk->text_hash;
}

// Returns the number of bytes copied. A page that is not in memory cannot be read here.
static __always_inline u64 copy(struct code *code, u64 offset, u64 address, u64 bytes)
{
	char *target = code->data + (offset & MAX_STRINGS_BYTES);

	bytes = at_most(bytes, MAX_LINE_TABLE_BYTES);
	return bpf_probe_read_user(target, bytes, (void *)address) ? 0 : bytes;
}

// Copies a code object's name, file name and line table to the ring buffer. The object may be
// freed, or its process gone, long before user space could read it.
static __noinline bool report_code(struct reader *reader, u64 id)
{
	struct layout *layout = &reader->process->layout;
	struct walk *walk = reader->walk;
	struct string *name = &walk->name, *file = &walk->file;
	struct code *code = only_entry(&code_scratch);

	if (!code || walk->copied_bytes > MAX_COPIED_BYTES_PER_SAMPLE)
		return 0;
	struct code_header *header = &code->header;
	header->type = RECORD_CODE;
	header->id = id;
	header->pid = walk->pid;
	header->first_line = member(walk->code_bytes, layout->code_first_line);
	header->name_width = name->width;
	header->file_width = file->width;

	u64 name_bytes = at_most(name->length, MAX_NAME_LENGTH) * at_most(name->width, 4);
	u64 file_bytes = at_most(file->length, MAX_FILE_LENGTH) * at_most(file->width, 4);
	header->name_bytes = copy(code, 0, name->data, name_bytes);
	header->file_bytes = copy(code, header->name_bytes, file->data, file_bytes);
	u64 table = member(walk->code_bytes, layout->code_line_table);
	u64 bytes = header->name_bytes + header->file_bytes;
	header->line_table_bytes =
		copy(code, bytes, table + layout->bytes_data, word_at(table + layout->object_size));

	bytes = sizeof(*header) + at_most(bytes + header->line_table_bytes, sizeof(code->data));
	walk->copied_bytes += bytes;
	return !bpf_ringbuf_output(&records, code, bytes, BPF_RB_NO_WAKEUP);
}

// Returns the ID of the code object at an address, or 0 if there is none. The object is reported
// when it is first seen.
//
// A new object often reuses the address of a freed one, and so do its strings, so the ID depends on
// their text too. Forked processes share IDs as long as they run as the same user. A malicious
// process can still forge another's ID, so the record includes the PID that it came from.
static __always_inline u64 identify_code(struct reader *reader, u64 address)
{
	struct layout *layout = &reader->process->layout;
	struct walk *walk = reader->walk;
	char *header = walk->code_bytes;

	if (!read_header(header, layout->code_bytecode, address) ||
	    member(header, layout->object_type) != layout->code_type)
		return 0;
	u64 hash = mixed(mixed(walk->user, reader->process->start_stack), address);
	hash = mixed(hash, (u32)member(header, layout->code_first_line));
	hash = mixed(hash, member(header, layout->object_size));
	hash = mixed(hash, member(header, layout->code_line_table));
	hash = mixed(hash, find_string(reader, member(header, layout->code_name), &walk->name));
	u64 file = member(header, layout->code_file);
	if (file != walk->file_address)
		walk->file_hash = find_string(reader, file, &walk->file);
	walk->file_address = file;
	hash = mixed(hash, walk->file_hash);

	u64 id = hash >> CODE_ID_SHIFT;
	u32 slot = id % CODE_SLOTS;
	u64 *copied = bpf_map_lookup_elem(&copied_code, &slot);
	if (copied && *copied != id && report_code(reader, id))
		*copied = id;
	return id;
}

// ---- Frames ------------------------------------------------------------------------------------

static long read_frame(u32 step, struct reader *reader)
{
	struct layout *layout = &reader->process->layout;
	struct walk *walk = reader->walk;
	char *frame = walk->frame_bytes;
	u64 depth = walk->header.depth;

	if (!walk->frame || depth >= MAX_FRAMES)
		return 1;
	walk->is_inconsistent = !read_header(frame, layout->frame_owner + 1, walk->frame);
	if (walk->is_inconsistent)
		return 1;
	walk->frame = member(frame, layout->frame_previous);
	if ((u8)member(frame, layout->frame_owner) >= FIRST_OWNER_WITHOUT_CODE) {
		walk->frames[(depth - 1) % MAX_FRAMES] |= CALLED_FROM_C;
		return 0;
	}

	u64 code = member(frame, layout->frame_code) & ~POINTER_TAG_BITS;
	struct met_code *met = &walk->met[mixed(0, code) % SLOTS_OF_WALK];
	if (met->time != walk->header.time || met->address != code)
		*met = (struct met_code){walk->header.time, code, identify_code(reader, code)};
	walk->is_inconsistent = !met->id;
	if (walk->is_inconsistent)
		return 1;
	// In 3.11 and 3.12, a frame that has not started points just before its bytecode.
	long offset = member(frame, layout->frame_instruction) - code - layout->code_bytecode;
	u64 instruction = offset < 0 ? 0 : at_most((u64)offset / INSTRUCTION_BYTES, MAX_INSTRUCTION);
	bool is_entry = layout->frame_is_entry && (u8)member(frame, layout->frame_is_entry);
	barrier_var(depth);
	walk->frames[depth % MAX_FRAMES] = met->id << CODE_ID_SHIFT | instruction << 1 | is_entry;
	walk->header.depth = depth + 1;
	return 0;
}

// ---- Threads -----------------------------------------------------------------------------------

// Returns the innermost frame of a thread state, or 0 if the state belongs to another thread.
static __always_inline u64 own_frame(struct reader *reader, u64 state)
{
	struct layout *layout = &reader->process->layout;

	if (!state || word_at(state + layout->thread_native_id) != reader->walk->native_id)
		return 0;
	u64 frame = word_at(state + layout->thread_frame);
	return layout->has_cframe ? word_at(frame + layout->cframe_frame) : frame;
}

// One step of the search for the current thread's state. A thread has a state in each interpreter
// that it has entered, and the first one that has frames is used.
static long try_next_state(u32 step, struct reader *reader)
{
	struct layout *layout = &reader->process->layout;
	struct walk *walk = reader->walk;

	walk->steps = step;
	if (walk->thread_state) {
		walk->thread_state = word_at(walk->thread_state + layout->thread_next);
	} else if (walk->interpreter) {
		walk->thread_state = word_at(walk->interpreter + layout->interpreter_threads);
		walk->interpreter = word_at(walk->interpreter + layout->interpreter_next);
	} else {
		return 1;
	}
	walk->frame = own_frame(reader, walk->thread_state);
	return walk->frame != 0;
}

static __always_inline void find_innermost_frame(struct reader *reader, struct task_struct *task)
{
	struct walk *walk = reader->walk;
	u32 slot = (u32)task->pid % THREAD_SLOTS;
	struct thread *thread = bpf_map_lookup_elem(&threads, &slot);
	struct pid *pid = BPF_CORE_READ(task, thread_pid);
	struct upid *innermost = number_at_level(pid, BPF_CORE_READ(pid, level));

	walk->frame = 0;
	if (!thread)
		return;
	if (thread->tid != task->pid)
		*thread = (struct thread){.tid = task->pid};
	walk->native_id = BPF_CORE_READ(innermost, nr);
	walk->frame = own_frame(reader, thread->state);
	if (walk->frame || walk->header.time < thread->search_due_at)
		return;

	walk->interpreter = word_at(reader->process->layout.first_interpreter_pointer);
	walk->thread_state = 0;
	bpf_loop(MAX_STEPS_THROUGH_THREADS, try_next_state, reader, 0);
	if (walk->frame)
		thread->state = walk->thread_state;
	else
		thread->search_due_at = walk->header.time + walk->steps * PAUSE_NS_PER_STEP;
}

// Returns the entry of a task's process, or of the ancestor that it was forked from. This lets a
// forked child be read from its very first sample.
static __always_inline struct process *find_process(struct task_struct *task, u32 namespace)
{
	u64 start_stack = task->mm->start_stack;

	for (int forks = 0; forks <= MAX_FORKS_FROM_WATCHED; forks++) {
		u32 pid = pid_in(task, namespace);
		struct process *process = bpf_map_lookup_elem(&processes, &pid);

		if (process && process->start_stack == start_stack)
			return process;
		task = task->real_parent;
	}
	return 0;
}

// Always returns 1, which tells perf to record its own sample as usual.
SEC("perf_event")
int sampled(void *context)
{
	struct task_struct *task = bpf_get_current_task_btf();
	u32 *namespace = only_entry(&pid_namespace);
	struct walk *walk = only_entry(&walks);

	if (!namespace || !walk)
		return 1;
	struct reader reader = {find_process(task, *namespace), walk};
	if (!reader.process)
		return 1;
	u64 now = bpf_ktime_get_ns();
	walk->header = (struct stack_header){RECORD_STACK, .tid = tid_in(task, *namespace), .time = now};
	walk->user = bpf_get_current_uid_gid();
	walk->pid = pid_in(task, *namespace);
	walk->copied_bytes = walk->is_inconsistent = 0;
	walk->file_address = -1;
	if (walk->paid_at < now + BURST_NS * TIME_PER_OWN_TIME) {
		find_innermost_frame(&reader, task);
		bpf_loop(MAX_STEPS_THROUGH_FRAMES, read_frame, &reader, 0);
		walk->header.is_truncated = walk->frame != 0;
		u64 price = (bpf_ktime_get_ns() - now) * TIME_PER_OWN_TIME;
		walk->paid_at = (walk->paid_at > now ? walk->paid_at : now) + price;
	}

	// Report a sample even if it has no frames. Otherwise user space could match perf's sample
	// with the frames of a neighboring one.
	u64 depth = walk->is_inconsistent ? 0 : at_most(walk->header.depth, MAX_FRAMES);
	u64 bytes = sizeof(walk->header) + depth * sizeof(u64);
	bpf_ringbuf_output(&records, &walk->header, bytes, BPF_RB_NO_WAKEUP);
	return 1;
}

// The kernel offers its memory-reading helpers only to programs with a GPL-compatible licence.
char LICENSE[] SEC("license") = "Dual MIT/GPL";
