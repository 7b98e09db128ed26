/* The data thread: sockets of clients, and a connection to the engine, around the core of front.h; while Python has
   lent us the log, also the stream of effects and the sockets of peers, around that of log.h.

   It never takes the interpreter's lock. Everything in here belongs to `lock`: the thread holds it while it works on
   what epoll told, never while it waits; Python holds it during a call. So what a call has taken back stays taken
   back: no reply leaves after it. Either side wakes the other through an eventfd. */

#pragma once

#include <pthread.h>

#include "disk.h"
#include "front.h"
#include "log.h"

typedef struct {
    Front front;
    pthread_mutex_t lock;
    pthread_mutex_t turnstile; /* Python holds it while it waits for `lock`: so the thread lets it go first */
    bool runs, stops;
    pthread_t thread;
    int epoll; /* of clients' sockets */
    int wakes_us, wakes_python; /* eventfds … */
    bool are_woken, python_is_woken; /* … and whether they were used since the other side looked */
    int engine; /* -1: there is no connection */
    Buffer for_engine;
    uint64_t boundary_told;
    Log log;
    Disk disk;
    int tap;         /* the engine's effects, if we lead; else -1 */
    uint64_t wanted; /* Python wants to hear when this offset is committed */
    Buffer noted; /* clients with news for Python: their ids; some may have gone */
    /* Blocked clients that have gone, and for how many Python has told the engine. While these differ the engine gets
       no new command: it might give such a client an element that is pushed now, which would be lost. */
    uint64_t hangups, hangups_told;
} DataThread;

void thread_init(DataThread *thread); /* it is all zeros */
void thread_lock(DataThread *thread);
void thread_unlock(DataThread *thread);

/* All of these with the lock held, except for `thread_stop`. */
int thread_start(DataThread *thread); /* and the disk's; returns an errno, or 0 */
void thread_wake(DataThread *thread);
bool thread_watch(DataThread *thread, const Client *client); /* a new one; false: no room with epoll */
void thread_write(DataThread *thread, Client *client, const char *data, size_t size);
void thread_finish(DataThread *thread, Client *client, bool at_once);
void thread_stop(DataThread *thread);
void thread_turn_log(DataThread *thread, int64_t now_us); /* do what is due, and tell the front what holds */
bool thread_log_calls(const DataThread *thread, int64_t now_us); /* for Python to fetch what there is */
