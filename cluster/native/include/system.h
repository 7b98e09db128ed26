/* The table of all system calls that the C code makes. A real node uses the operating system's. The simulator, and a
   system without epoll, use those of memory_system.h. The fault shim wraps entries to observe them. */

#pragma once

#include <errno.h>
#include <poll.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#include "faults.h"

#ifdef __linux__
#include <sys/epoll.h>
#else
enum { EPOLLIN = 1, EPOLLOUT = 4, EPOLLERR = 8, EPOLLHUP = 16, EPOLLRDHUP = 0x2000 };
enum { EPOLL_CTL_ADD, EPOLL_CTL_DEL, EPOLL_CTL_MOD };

struct epoll_event {
    uint32_t events;
    union {
        uint64_t u64;
    } data;
};
#endif

#ifndef MSG_NOSIGNAL
#define MSG_NOSIGNAL 0
#endif
#ifndef CLOCK_BOOTTIME
#define CLOCK_BOOTTIME CLOCK_MONOTONIC
#endif

enum { WRITE_DSYNC = 2 }; /* the value of RWF_DSYNC, which only Linux defines */

/* Each entry behaves like the call of that name. One that the system lacks fails with ENOSYS. */
typedef struct {
    int64_t (*boot_time_ns)(void);
    int64_t (*wall_offset_us)(void); /* from the boot clock to the wall clock */
    /* Accepts a TCP client on a nonblocking socket, and writes its host:port to `address`. NULL in memory. */
    int (*accept)(int listener, char *address, size_t size);
    ssize_t (*recv)(int socket, void *data, size_t size, int flags);
    ssize_t (*send)(int socket, const void *data, size_t size, int flags);
    int (*shutdown)(int socket, int how);
    int (*close)(int socket);
    ssize_t (*read)(int event, void *data, size_t size); /* these two are used only for eventfds */
    ssize_t (*write)(int event, const void *data, size_t size);
    int (*poll)(struct pollfd *watched, int count, int timeout_ms);
    int (*epoll_ctl)(int epoll, int operation, int socket, struct epoll_event *event);
    int (*epoll_wait)(int epoll, struct epoll_event *events, int count, int timeout_ms);
    ssize_t (*pwrite)(int file, const char *data, size_t size, uint64_t position);
    ssize_t (*pwritev2)(int file, const char *data, size_t size, uint64_t position, int flags); /* one buffer */
    int (*fdatasync)(int file);                                      /* on macOS, F_FULLFSYNC */
    int (*sync_file_range)(int file, uint64_t position, size_t size); /* starts writeback; nothing becomes durable */
    bool lacks_dsync; /* `pwritev2` has refused WRITE_DSYNC, as on gVisor and qemu-user */
    bool has_news;    /* set by a system in memory if its owner must look at it */
} SystemCalls;

extern SystemCalls system_calls; /* the operating system's */

SystemCalls *sys(void); /* returns the table that the calling thread uses, by default `system_calls` */
SystemCalls *system_use(SystemCalls *table); /* selects the calling thread's table, and returns the previous one */

/* The same clock as runtime/system/process_setup.py; it advances while the process is stopped */
int64_t now_us(void);
int64_t wall_offset_us(void); /* changes only when the wall clock is set */
/* Return the time of the first such call since `begin_turn`. This saves several clock reads per command, and is for
   uses where a time that is too early is safe. A turn is one of the data thread, or one call from Python. */
int64_t turn_us(void);
void begin_turn(void);
/* Write like pwrite. With `syncs`, the bytes are durable on return. */
ssize_t write_at(int file, const char *data, size_t size, uint64_t position, bool syncs);
void signal_event(int descriptor); /* signals an eventfd */
