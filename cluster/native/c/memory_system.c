#include "memory_system.h"

/* The descriptors are the eventfds, then the epoll sets, then the sockets. */
enum { FIRST_EPOLL = FIRST_DESCRIPTOR + EVENTFDS, FIRST_SOCKET = FIRST_EPOLL + EPOLLS };

static MemorySystem *current(void) { return (MemorySystem *)sys(); }

static int fail(int error) {
    errno = error;
    return -1;
}

/* -- queues of sockets -- */

static size_t count_of(const Buffer *queue) { return buffer_size(queue) / sizeof(MemorySocket *); }
/* Return the socket at `index`, which must be less than `count_of(queue)`. */
static MemorySocket *item_at(const Buffer *queue, size_t index) {
    return ((MemorySocket **)(queue->data + queue->begin))[index];
}
static void push(Buffer *queue, MemorySocket *socket) { buffer_append(queue, &socket, sizeof socket); }

static MemorySocket *pop(Buffer *queue) {
    if (count_of(queue) == 0)
        return NULL;
    MemorySocket *socket = item_at(queue, 0);
    buffer_take(queue, sizeof socket);
    return socket;
}

/* -- sockets -- */

/* Return the open socket with this descriptor, or NULL. */
static MemorySocket *find_socket(int descriptor) {
    const Buffer *sockets = &current()->sockets;
    if (descriptor < FIRST_SOCKET || (size_t)(descriptor - FIRST_SOCKET) >= count_of(sockets))
        return NULL;
    MemorySocket *socket = item_at(sockets, (size_t)(descriptor - FIRST_SOCKET));
    return socket->is_closed ? NULL : socket;
}

static void report(MemorySocket *socket) {
    current()->calls.has_news = true;
    if (!socket->has_news)
        push(&current()->news, socket);
    socket->has_news = true;
}

/* Return how many of `size` bytes a call transfers: usually all, and otherwise at least one. */
static size_t maybe_shorten(size_t size) {
    MemorySystem *system = current();
    if (system->split_percent == 0 || size < 2)
        return size;
    system->random = system->random * 6364136223846793005u + 1442695040888963407u; /* Knuth's generator */
    uint32_t chance = (uint32_t)(system->random >> 52), cut = (uint32_t)(system->random >> 24) & 0xFFFFFFF;
    return chance % 100 < system->split_percent ? 1 + cut % size : size;
}

static ssize_t memory_recv(int descriptor, void *data, size_t size, int flags) {
    MemorySocket *socket = find_socket(descriptor);
    if (socket == NULL)
        return fail(EBADF);
    size_t available = buffer_size(&socket->incoming);
    if (available == 0)
        return socket->has_ended ? 0 : fail(socket->is_reset ? ECONNRESET : EAGAIN);
    size = maybe_shorten(size < available ? size : available);
    memcpy(data, buffer_start(&socket->incoming), size);
    if (!(flags & MSG_PEEK))
        buffer_take(&socket->incoming, size);
    if (socket->reports_read && buffer_size(&socket->incoming) == 0)
        report(socket);
    return (ssize_t)size;
}

static ssize_t memory_send(int descriptor, const void *data, size_t size, int flags) {
    MemorySocket *socket = find_socket(descriptor);
    (void)flags;
    if (socket == NULL)
        return fail(EBADF);
    if (socket->is_reset || socket->is_shut)
        return fail(EPIPE);
    if (socket->is_full)
        return fail(EAGAIN);
    size_t room = buffer_limits.socket_bytes_max - buffer_size(&socket->outgoing);
    size_t sent = maybe_shorten(size < room ? size : room);
    buffer_append(&socket->outgoing, data, sent);
    socket->is_full = sent < size || sent == room;
    report(socket);
    return (ssize_t)sent;
}

static int memory_shutdown(int descriptor, int how) {
    MemorySocket *socket = find_socket(descriptor);
    (void)how; /* the data thread never reads from a socket that it has shut down */
    if (socket == NULL)
        return fail(EBADF);
    socket->is_shut = true;
    report(socket);
    return 0;
}

static int memory_close(int descriptor) {
    MemorySocket *socket = find_socket(descriptor);
    if (memory_shutdown(descriptor, SHUT_RDWR) == -1)
        return -1;
    socket->is_closed = true;
    socket->epoll = 0;
    return 0;
}

/* -- eventfds -- */

static bool is_eventfd(int descriptor) { return descriptor >= FIRST_DESCRIPTOR && descriptor < FIRST_EPOLL; }

static ssize_t memory_read(int descriptor, void *data, size_t size) {
    if (!is_eventfd(descriptor))
        return fail(EBADF);
    bool *is_signalled = &current()->is_signalled[descriptor - FIRST_DESCRIPTOR];
    if (!*is_signalled)
        return fail(EAGAIN);
    *is_signalled = false;
    memset(data, 1, size);
    return (ssize_t)size;
}

static ssize_t call_owner(OwnerCall call, const char *data, size_t size, uint64_t position) {
    int64_t result = current()->call_owner(current()->owner, call, data, size, position);
    return result < 0 ? fail((int)-result) : (ssize_t)result;
}

static ssize_t memory_write(int descriptor, const void *data, size_t size) {
    (void)data;
    if (!is_eventfd(descriptor))
        return fail(EBADF);
    if (current()->is_in_disk_turn) /* the owner signals it when the earlier calls have taken their time */
        return call_owner(OWNER_SIGNAL, NULL, size, (uint64_t)(descriptor - FIRST_DESCRIPTOR));
    current()->is_signalled[descriptor - FIRST_DESCRIPTOR] = current()->calls.has_news = true;
    return (ssize_t)size;
}

/* -- poll and epoll, both level-triggered -- */

static bool is_epoll(int descriptor) { return descriptor >= FIRST_EPOLL && descriptor < FIRST_SOCKET; }

static uint32_t events_of(const MemorySocket *socket, uint32_t interest) {
    bool is_over = socket->has_ended || socket->is_reset;
    uint32_t events = (is_over ? EPOLLIN | EPOLLRDHUP : 0) | (socket->is_full ? 0 : EPOLLOUT);
    events |= buffer_size(&socket->incoming) > 0 ? EPOLLIN : 0;
    return (events & interest) | (socket->is_reset ? EPOLLERR | EPOLLHUP : 0);
}

void memory_changed(MemorySystem *system, MemorySocket *socket) {
    int set = socket->epoll - FIRST_EPOLL;
    if (socket->epoll != 0 && !socket->is_listed[set] && events_of(socket, socket->interest) != 0) {
        socket->is_listed[set] = true;
        push(&system->ready[set], socket);
    }
}

/* Return the first socket that has events for the epoll set, or NULL. It stays in the queue. */
static MemorySocket *first_ready(int epoll) {
    Buffer *ready = &current()->ready[epoll - FIRST_EPOLL];
    while (count_of(ready) > 0) {
        MemorySocket *socket = item_at(ready, 0);
        if (socket->epoll == epoll && events_of(socket, socket->interest) != 0)
            return socket;
        pop(ready)->is_listed[epoll - FIRST_EPOLL] = false;
    }
    return NULL;
}

static int memory_epoll_ctl(int epoll, int operation, int descriptor, struct epoll_event *event) {
    MemorySocket *socket = find_socket(descriptor);
    if (socket == NULL || !is_epoll(epoll))
        return fail(EBADF);
    if (operation == EPOLL_CTL_ADD ? socket->epoll != 0 : socket->epoll != epoll)
        return fail(operation == EPOLL_CTL_ADD ? EEXIST : ENOENT);
    socket->epoll = operation == EPOLL_CTL_DEL ? 0 : epoll;
    if (operation != EPOLL_CTL_DEL) {
        socket->interest = event->events;
        socket->data = event->data.u64;
        memory_changed(current(), socket);
        current()->calls.has_news |= socket->is_listed[epoll - FIRST_EPOLL];
    }
    return 0;
}

/* Report the sockets in the order in which they got events. As on Linux, a reported one moves to the end. */
static int memory_epoll_wait(int epoll, struct epoll_event *events, int count_max, int timeout_ms) {
    INVARIANT(is_epoll(epoll) && timeout_ms == 0, "only `poll` waits");
    Buffer *ready = &current()->ready[epoll - FIRST_EPOLL];
    MemorySocket *first = first_ready(epoll), *socket = first;
    int count = 0;
    while (socket != NULL && count < count_max && (count == 0 || socket != first)) {
        events[count].events = events_of(socket, socket->interest);
        events[count++].data.u64 = socket->data;
        push(ready, pop(ready));
        socket = first_ready(epoll);
    }
    return count;
}

static short poll_one(int descriptor, short wanted) {
    if (descriptor < 0)
        return 0;
    if (is_eventfd(descriptor))
        return current()->is_signalled[descriptor - FIRST_DESCRIPTOR] ? POLLIN : 0;
    if (is_epoll(descriptor))
        return first_ready(descriptor) != NULL ? POLLIN : 0;
    const MemorySocket *socket = find_socket(descriptor);
    if (socket == NULL)
        return POLLNVAL;
    uint32_t events = events_of(socket, EPOLLIN | EPOLLOUT);
    int found = (events & EPOLLIN ? POLLIN : 0) | (events & EPOLLOUT ? POLLOUT : 0);
    return (short)((found & wanted) | (events & EPOLLERR ? POLLERR | POLLHUP : 0));
}

static int memory_poll_all(struct pollfd *watched, int count, int timeout_ms) {
    int ready = 0;
    current()->timeout_ms = timeout_ms;
    for (int i = 0; i < count; i++)
        ready += (watched[i].revents = poll_one(watched[i].fd, watched[i].events)) != 0;
    return ready;
}

/* -- the clock and the WAL's file -- */

static int64_t memory_boot_time_ns(void) {
    return 1000 * (current()->now_us != 0 ? current()->now_us : call_owner(OWNER_CLOCK, NULL, 0, 0));
}

static int64_t memory_wall_offset_us(void) {
    return current()->call_owner(current()->owner, OWNER_WALL_OFFSET, NULL, 0, 0);
}

static ssize_t memory_pwritev2(int file, const char *data, size_t size, uint64_t position, int flags) {
    (void)file;
    return call_owner(flags & WRITE_DSYNC ? OWNER_WRITE_DSYNC : OWNER_WRITE, data, size, position);
}

static ssize_t memory_pwrite(int file, const char *data, size_t size, uint64_t position) {
    return memory_pwritev2(file, data, size, position, 0);
}

static int memory_fdatasync(int file) {
    (void)file;
    return (int)call_owner(OWNER_SYNC, NULL, 0, 0);
}

static int memory_sync_file_range(int file, uint64_t position, size_t size) {
    (void)file, (void)position, (void)size;
    return 0;
}

/* -- from the owner -- */

void memory_attach(MemorySystem *system, DataThread *thread) {
    system->calls = (SystemCalls){
        .boot_time_ns = memory_boot_time_ns,
        .wall_offset_us = memory_wall_offset_us,
        .recv = memory_recv,
        .send = memory_send,
        .shutdown = memory_shutdown,
        .close = memory_close,
        .read = memory_read,
        .write = memory_write,
        .poll = memory_poll_all,
        .epoll_ctl = memory_epoll_ctl,
        .epoll_wait = memory_epoll_wait,
        .pwrite = memory_pwrite,
        .pwritev2 = memory_pwritev2,
        .fdatasync = memory_fdatasync,
        .sync_file_range = memory_sync_file_range,
    };
    system->thread = thread;
    thread->system = &system->calls;
    thread->epoll = thread->proxy.epoll = FIRST_EPOLL;
    thread->lanes_epoll = FIRST_EPOLL + 1;
    thread->wakes_us = thread->disk.signals_done = FIRST_DESCRIPTOR + WAKES_DATA_THREAD;
    thread->wakes_python = FIRST_DESCRIPTOR + WAKES_PYTHON;
    thread->disk.wakes = FIRST_DESCRIPTOR + WAKES_DISK_THREAD;
    thread->runs = true;
    thread_prepare_wait(thread);
}

void memory_free(MemorySystem *system) {
    for (MemorySocket *socket; (socket = pop(&system->sockets)) != NULL; free(socket)) {
        buffer_free(&socket->incoming);
        buffer_free(&socket->outgoing);
    }
    for (int set = 0; set < EPOLLS; set++)
        buffer_free(&system->ready[set]);
    buffer_free(&system->sockets);
    buffer_free(&system->unused);
    buffer_free(&system->news);
}

bool memory_poll(MemorySystem *system, int64_t now_us) {
    SystemCalls *callers = system_use(&system->calls);
    system->now_us = now_us;
    int ready = thread_wait(system->thread);
    system->now_us = 0;
    system_use(callers);
    return ready > 0;
}

void memory_turn(MemorySystem *system, int64_t now_us) {
    SystemCalls *callers = system_use(&system->calls);
    system->now_us = now_us;
    thread_turn(system->thread);
    system->now_us = 0;
    system_use(callers);
}

void memory_disk_turn(MemorySystem *system) {
    SystemCalls *callers = system_use(&system->calls);
    system->is_in_disk_turn = true;
    disk_turn(&system->thread->disk);
    system->is_in_disk_turn = false;
    system_use(callers);
}

MemorySocket *memory_open(MemorySystem *system) {
    MemorySocket *socket = pop(&system->unused);
    if (socket == NULL) {
        socket = allocate_zeroed(sizeof *socket);
        socket->descriptor = FIRST_SOCKET + (int)count_of(&system->sockets);
        push(&system->sockets, socket);
    }
    MemorySocket fresh = {.descriptor = socket->descriptor};
    memcpy(fresh.is_listed, socket->is_listed, sizeof fresh.is_listed); /* the queues may still have it */
    *socket = fresh;
    return socket;
}

void memory_put(MemorySystem *system, MemorySocket *socket, const char *data, size_t size) {
    buffer_append(&socket->incoming, data, size);
    memory_changed(system, socket);
}

void memory_drain(MemorySystem *system, MemorySocket *socket) {
    buffer_clear(&socket->outgoing);
    socket->is_full = false;
    memory_changed(system, socket);
}

MemorySocket *memory_next_news(MemorySystem *system) {
    MemorySocket *socket = pop(&system->news);
    if (socket == NULL)
        system->calls.has_news = false;
    else
        socket->has_news = false;
    return socket;
}

void memory_release(MemorySystem *system, MemorySocket *socket) {
    INVARIANT(socket->is_closed && !socket->has_news, "a socket is released after its last news");
    buffer_free(&socket->incoming);
    buffer_free(&socket->outgoing);
    push(&system->unused, socket);
}
