/* The data thread. It does the I/O for front.h (the sockets of clients and lanes) and, while the log is
   handed off, for log.h (the effect stream and peer sockets).

   The thread never takes the GIL. `lock` protects all state here: the thread holds it while handling events but
   never while waiting, and Python holds it during a call. So once a call has revoked something, such as the lease,
   no reply is released under the old state. Each side wakes the other through an eventfd.

   The thread alternates `thread_wait` and `thread_turn`. Where there is no thread, memory_system.h calls the same two. */

#pragma once

#include <pthread.h>

#include "disk.h"
#include "log.h"
#include "proxy.h"
#include "system.h"

enum { WATCHED = 10, CALLS_NESTED_MAX = 16 };
enum { LISTENER_ID = 1 }; /* in the clients' epoll set; the id of a client has high bits */

/* The listening socket, while Python lets the data thread accept on it. The thread stops at the first client that it
   cannot admit (admission.h), and at any error. */
typedef struct {
    bool runs;
    int listener;
    bool has_socket; /* Python must decide on the client with `socket` and `address` */
    int socket;
    char address[ADDRESS_BYTES_MAX];
} Acceptor;

typedef struct {
    SystemCalls *system;
    SystemCalls *callers_systems[CALLS_NESTED_MAX]; /* what the caller used before each of its `calls` */
    int calls;                                      /* of `thread_lock`, that `thread_unlock` has not ended */
    /* What the next `thread_wait` waits for. Only the data thread uses these. */
    struct pollfd watched[WATCHED];
    bool engine_works;
    int64_t due_us; /* 0 if no timer is pending */
    Front front;
    Proxy proxy;
    Acceptor acceptor;
    pthread_mutex_t lock;
    pthread_mutex_t turnstile; /* Python holds this while it waits for `lock`, so the thread lets Python go first */
    bool runs, stops;
    pthread_t thread;
    int epoll, lanes_epoll; /* for the sockets of clients, and of lanes */
    int wakes_us, wakes_python; /* eventfds that wake this thread and Python */
    bool are_woken, python_is_woken; /* whether each eventfd was signalled and not yet read */
    bool has_turned;                 /* set by each turn, and cleared by Python */
    uint64_t boundary_reported;
    Log log;
    Disk disk;
    int tap;         /* socket with the engine's effects on a leader; otherwise -1 */
    uint64_t wanted; /* notify Python when this offset is committed */
    Buffer noted; /* ids of clients with events for Python; some may be closed */
    /* The number of blocked clients that have disconnected, and how many of those Python has reported to the engine.
       While these differ, no command is sent to the engine: it might deliver a newly pushed element to such a
       client, which would lose the element. */
    uint64_t hangups, hangups_reported;
} DataThread;

void thread_init(DataThread *thread); /* `thread` must be zeroed */
void thread_lock(DataThread *thread);   /* also selects the thread's table of system calls */
bool thread_unlock(DataThread *thread); /* returns whether that was the outermost call, and the table has news */

/* The steps of the thread. Call them without the lock. */
void thread_prepare_wait(DataThread *thread); /* before the first wait; each turn does it for the next */
int thread_wait(DataThread *thread);          /* returns the result of `poll` */
void thread_turn(DataThread *thread);

/* While the thread runs, call these with the lock held. The exceptions are `thread_stop` and `thread_release_disk`,
   which must be called without it, and `thread_log_needs_fetch`, if a stale result is acceptable. */
int thread_start(DataThread *thread); /* also starts the disk thread; returns an errno, or 0 */
void thread_wake(DataThread *thread);
/* Adds a new client to epoll; returns false on failure */
bool thread_watch(DataThread *thread, const Client *client);
bool thread_watch_lane(DataThread *thread, const Lane *lane); /* likewise for a lane that has got its socket */
int thread_detach_lane(DataThread *thread, Lane *lane);       /* returns the lane's socket, which the caller then owns */
void thread_free_lanes(DataThread *thread);                   /* closes the sockets of closed lanes, and frees them */
void thread_read_lanes(DataThread *thread);                   /* reads what has arrived on any lane until now */
void thread_admit_follower(DataThread *thread); /* passes the client of `order_admit_follower` to Python */
void thread_write(DataThread *thread, Client *client, const char *data, size_t size);
/* Close the client's connection, immediately or after its replies are sent. */
void thread_finish(DataThread *thread, Client *client, bool at_once);
bool thread_has_unread(const Client *client); /* whether the client has sent input that is not processed yet */
void thread_close_socket(int socket);
void thread_end_wakeup(DataThread *thread); /* resets the eventfd that wakes Python */
void thread_stop(DataThread *thread);
int thread_release_disk(DataThread *thread); /* see `disk_release` */
/* Runs `log_turn` and passes the commit offset and lease to the front */
void thread_turn_log(DataThread *thread, int64_t now_us);
bool thread_log_needs_fetch(const DataThread *thread, int64_t now_us); /* whether Python should fetch the log's progress */

/* -- replica_reads.c and effects.c, on a follower -- */
/* Track the keys that the log's new entries change, while routers read here. Call this after `log_receive`. */
void replica_reads_follow_log(Front *front, Log *log);
void effects_track_keys(Front *front, Uncommitted *changes); /* takes the whole effects in `changes->unread` */

/* -- acceptor.c; call these with the lock held -- */
Client *acceptor_admit(DataThread *thread, Wire wire, Slice address); /* returns NULL if Python must decide */
bool acceptor_maybe_close(DataThread *thread, Client *client); /* closes and frees it if it has left and has no session */
/* Close the upstreams of an idle client without a session that are lost or lead to a former primary. */
void acceptor_close_useless_upstreams(DataThread *thread, Client *client);
void acceptor_leave_former_primaries(DataThread *thread); /* does so for all clients */
bool acceptor_start(DataThread *thread, int listener);         /* returns false if epoll refuses the socket */
void acceptor_stop(DataThread *thread);
bool acceptor_turn(DataThread *thread); /* accepts some clients; returns false if Python must take the listener back */
