// SPDX-License-Identifier: MIT OR GPL-2.0-only
//
// The kernel's types and constants that the BPF programs use.

#pragma once

#include <linux/bpf.h>

#include <bpf/bpf_core_read.h>
#include <bpf/bpf_helpers.h>

#include "architecture.h"

typedef __u8 u8;
typedef __u16 u16;
typedef __u32 u32;
typedef __u64 u64;
typedef _Bool bool;

// Only the fields that are read are declared. libbpf finds their offsets at load time (CO-RE).
#pragma clang attribute push(__attribute__((preserve_access_index)), apply_to = record)
struct sock_common {
	u32 skc_daddr;
	u16 skc_family, skc_num, skc_dport;
	u8 skc_state;
	struct in6_addr {
	} skc_v6_daddr;
};
struct sk_buff_head {
	u32 qlen;
};
typedef struct {
	int counter;
} atomic_t;
typedef struct refcount_struct {
	atomic_t refs;
} refcount_t;
struct sock {
	struct sock_common __sk_common;
	struct sk_buff_head sk_receive_queue;
	refcount_t sk_wmem_alloc;
	int sk_sndbuf, sk_err;
	u32 sk_max_ack_backlog;
	u16 sk_type, sk_protocol;
	u8 sk_userlocks : 4;
	struct socket *sk_socket;
};
struct inet_connection_sock {
	struct {
		u32 lrcvtime;
	} icsk_ack;
};
struct tcp_sock {
	u32 rcv_nxt, snd_una, snd_nxt, copied_seq, write_seq, lsndtime, data_segs_out;
	u32 snd_wnd, mss_cache;
	u64 tcp_wstamp_ns;
	bool is_mptcp;
};
struct mptcp_sock {
	struct sock *first;
};
struct sockaddr_un {
	char sun_path[108];
};
struct unix_address {
	int len;
	struct sockaddr_un name[0];
};
struct unix_sock {
	struct unix_address *addr;
	struct sock *peer;
};
struct socket {
	short type;
	unsigned long flags;
	struct sock *sk;
	struct file *file;
};
struct inode {
	u16 i_mode;
	unsigned long i_ino;
};
struct qstr {
	const unsigned char *name;
};
struct dentry {
	struct qstr d_name;
};
struct path {
	struct dentry *dentry;
};
struct file {
	struct path f_path;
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
struct signal_struct {
	atomic_t live;
	int group_exit_code;
	unsigned int flags;
};
struct mm_struct {
	unsigned long arg_start, arg_end, start_stack;
};
struct list_head {
	struct list_head *next, *prev;
};
struct sched_entity {
	u64 sum_exec_runtime;
};
struct cred {
	struct {
		u32 val;
	} uid, gid, euid, egid;
	struct {
	} cap_permitted;  // 64 bits, whose type depends on the kernel's version
};
struct linux_binprm {
	unsigned int secureexec : 1;
};
struct task_struct {
	struct thread_info thread_info;
	int pid, tgid, exit_code, on_cpu;
	unsigned int __state, flags;
	unsigned int in_iowait : 1, frozen : 1;
	void *stack;
	char comm[16];
	struct sched_entity se;
	struct mm_struct *mm;
	struct list_head children, sibling;
	struct task_struct *group_leader, *real_parent;
	struct pid *thread_pid;
	const struct cred *cred;
	struct files_struct *files;
	struct signal_struct *signal;
};
struct bpf_iter_meta {
	struct seq_file *seq;
};
struct bpf_iter__task {
	struct bpf_iter_meta *meta;
	struct task_struct *task;
};
#pragma clang attribute pop

enum { AF_UNIX = 1, AF_INET = 2, AF_INET6 = 10, IPPROTO_MPTCP = 262 };
enum { SOCK_STREAM = 1, MSG_PEEK = 2, S_IFMT = 0170000, S_IFSOCK = 0140000 };
enum { EAGAIN = 11, ECONNREFUSED = 111, POLLOUT = 4, SOCK_NOSPACE_BIT = 1 << 2 };
enum { TCP_ESTABLISHED = 1, TCP_SYN_SENT = 2, TCP_FIN_WAIT1 = 4, TCP_CLOSE = 7, TCP_LAST_ACK = 9 };
enum { TASK_INTERRUPTIBLE = 1, TASK_UNINTERRUPTIBLE = 2, TASK_STOPPED_OR_TRACED = 4 | 8 };
enum { TASK_FROZEN = 0x8000 };
enum { SOCK_DGRAM = 2, SOCK_BINDADDR_LOCK = 4, SOCK_BINDPORT_LOCK = 8 };
enum { TASK_DEAD = 0x80, PF_EXITING = 4, PF_KTHREAD = 0x200000, SIGNAL_GROUP_EXIT = 4 };
enum { S_IFIFO = 0010000, S_IFDIR = 0040000, S_IFREG = 0100000 };
enum { CLOCK_MONOTONIC = 1, TIMER_ABSTIME = 1, TASK_COMM_LEN = 16 };
