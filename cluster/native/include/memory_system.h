/* The system calls of system.h on sockets, epoll sets and eventfds in memory, so that the data thread's turns
   can run without a thread: in the simulator, and on a system without epoll.

   The owner (cluster/native/inline_core.py) is the other end of every socket. It also supplies the clock and
   the WAL's file. No call blocks. With `split_percent`, reads and writes are cut short at random, as a kernel
   may do. */

#pragma once

#include "thread.h"

enum {
    FIRST_DESCRIPTOR = 1 << 24, /* so that a call that bypasses the table finds no real descriptor */
    EPOLLS = 2,
};

typedef enum { WAKES_DATA_THREAD, WAKES_PYTHON, WAKES_DISK_THREAD, EVENTFDS } Eventfd;

/* What the owner is asked to do. It returns the result, or a negated errno. */
typedef enum {
    OWNER_CLOCK,
    OWNER_WALL_OFFSET,
    OWNER_WRITE,
    OWNER_WRITE_DSYNC,
    OWNER_SYNC,
    OWNER_SIGNAL
} OwnerCall;

typedef struct {
    int descriptor;
    Buffer incoming, outgoing;
    bool has_ended;    /* nothing follows `incoming` */
    bool is_reset;     /* the other end is gone, so writes fail */
    bool is_full;      /* a write was cut short, and none is accepted until the owner takes `outgoing` */
    bool is_shut;      /* nothing follows `outgoing` */
    bool is_closed;    /* the owner must call `memory_release` */
    bool reports_read; /* it is news when `incoming` becomes empty */
    bool has_news;     /* the socket is in `news` */
    int epoll;         /* the descriptor of the epoll set that has it, or 0 */
    uint32_t interest;
    uint64_t data;
    bool is_listed[EPOLLS]; /* the socket is in that set's `ready` */
} MemorySocket;

typedef struct {
    SystemCalls calls; /* first, so that `sys()` also points to this struct */
    DataThread *thread;
    int64_t (*call_owner)(void *owner, OwnerCall call, const char *data, size_t size, uint64_t position);
    void *owner;
    int64_t now_us; /* the time during a step of the data thread; otherwise 0, and the owner is asked */
    bool is_in_disk_turn;
    uint64_t random;
    uint32_t split_percent;
    bool is_signalled[EVENTFDS];
    int timeout_ms;       /* of the last `poll` */
    Buffer sockets;       /* `MemorySocket *` items, in the order of their descriptors */
    Buffer unused;        /* those that the owner has released */
    Buffer ready[EPOLLS]; /* those that may have events, in the order in which they got them */
    Buffer news;          /* those that the owner must look at */
} MemorySystem;

/* Make `thread` use `system`, in which only `call_owner`, `owner`, `random` and `split_percent` may be set.
 */
void memory_attach(MemorySystem *system, DataThread *thread);
void memory_free(MemorySystem *system);

/* The steps of the two threads. `memory_poll` returns whether the data thread has something to do. */
bool memory_poll(MemorySystem *system, int64_t now_us);
void memory_turn(MemorySystem *system, int64_t now_us);
void memory_disk_turn(MemorySystem *system);

/* The owner's end of the sockets. After it has changed a socket's fields, it must call `memory_changed`. */
MemorySocket *memory_open(MemorySystem *system);
void memory_put(MemorySystem *system, MemorySocket *socket, const char *data, size_t size);
void memory_drain(MemorySystem *system, MemorySocket *socket); /* discards `outgoing` */
void memory_changed(MemorySystem *system, MemorySocket *socket);
MemorySocket *memory_next_news(MemorySystem *system); /* returns NULL, and resets `has_news`, at the end */
void memory_release(MemorySystem *system, MemorySocket *socket);
