/* The load generator's inner loop. load_loop.py compiles and calls it, and has the same loop in Python. */

#include <errno.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum { LINE_BYTES = 200, RECEIVE_BYTES = 1 << 16, EVENTS_MAX = 256, KEY_DIGITS = 12 };

/* load_loop.py declares the next three structs again. */
typedef struct {
    char *data;
    int64_t size, replies, ends_operation;
    int64_t key_number_offset; /* in `data`; used only if the plan has a `key_count` */
} Request;

typedef struct {
    int64_t socket;
    const Request *requests;
    int64_t requests_count; /* 0 for a subscriber */
    int64_t reconnects;     /* after each operation */
    int64_t key_count;      /* if not 0, the key of each request is replaced by a random one of so many */
} Plan;

typedef struct {
    int64_t *latencies_ns; /* allocated here; the caller frees it with `free_outcome` */
    int64_t operations, deliveries; /* in the measured window */
    int64_t all_operations;
    char error[2 * LINE_BYTES]; /* empty on success */
} Outcome;

typedef struct {
    Plan plan;
    int64_t current;        /* the index of the request in flight */
    int64_t began_ns;       /* of the operation in progress */
    int64_t values_missing; /* replies and array elements until the request is answered */
    int64_t bulk_missing;   /* bytes until the current bulk string ends */
    char line[LINE_BYTES];  /* the start of an incomplete line */
    size_t line_size;
} Connection;

typedef struct {
    Outcome *outcome;
    int epoll;
    unsigned short random_state[3];
    int64_t warm_ns, duration_ns;
    int64_t end_ns; /* of the window; 0 until the window has opened */
    bool is_measuring;
    int64_t all_deliveries, latencies_capacity;
    int64_t sending; /* connections that have not finished their last operation */
} Loop;

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * INT64_C(1000000000) + now.tv_nsec;
}

/* Record the first error, which ends the loop. */
static void fail(Loop *loop, const char *message, const char *detail) {
    if (loop->outcome->error[0] == 0)
        snprintf(loop->outcome->error, sizeof loop->outcome->error, "%s%s", message, detail);
}

static bool watch(Loop *loop, Connection *connection) {
    struct epoll_event event = {.events = EPOLLIN, .data.ptr = connection};
    return epoll_ctl(loop->epoll, EPOLL_CTL_ADD, (int)connection->plan.socket, &event) == 0;
}

/* Replace the TCP connection by a new one to the same server. The file descriptor stays the same. */
static void reconnect(Loop *loop, Connection *connection) {
    struct sockaddr_storage server;
    socklen_t size = sizeof server;
    int old = (int)connection->plan.socket, fresh = -1, on = 1;
    if (getpeername(old, (struct sockaddr *)&server, &size) < 0 ||
        (fresh = socket(server.ss_family, SOCK_STREAM, 0)) < 0 ||
        setsockopt(fresh, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on) < 0 ||
        connect(fresh, (struct sockaddr *)&server, size) < 0 || dup2(fresh, old) < 0 || !watch(loop, connection))
        fail(loop, "cannot connect again: ", strerror(errno));
    if (fresh >= 0)
        close(fresh);
}

static void write_random_key_number(Loop *loop, char *digits, int64_t key_count) {
    int64_t number = (int64_t)(erand48(loop->random_state) * (double)key_count);
    for (int at = KEY_DIGITS - 1; at >= 0; at--, number /= 10)
        digits[at] = (char)('0' + number % 10);
}

static void send_request(Loop *loop, Connection *connection) {
    const Request *request = &connection->plan.requests[connection->current];
    connection->values_missing = request->replies;
    if (connection->plan.key_count > 0)
        write_random_key_number(loop, request->data + request->key_number_offset, connection->plan.key_count);
    for (int64_t at = 0; at < request->size;) {
        ssize_t sent = send((int)connection->plan.socket, request->data + at, (size_t)(request->size - at), MSG_NOSIGNAL);
        if (sent < 0 && errno != EINTR) {
            fail(loop, "the server closed a connection", "");
            return;
        }
        at += sent > 0 ? sent : 0;
    }
}

static void record_latency(Loop *loop, int64_t latency_ns) {
    Outcome *outcome = loop->outcome;
    if (outcome->operations == loop->latencies_capacity) {
        int64_t capacity = 2 * loop->latencies_capacity + 4096;
        int64_t *larger = realloc(outcome->latencies_ns, (size_t)capacity * sizeof *larger);
        if (larger == NULL) {
            fail(loop, "the load generator ran out of memory", "");
            return;
        }
        outcome->latencies_ns = larger;
        loop->latencies_capacity = capacity;
    }
    outcome->latencies_ns[outcome->operations++] = latency_ns;
}

/* Count one complete value. After the last value of a request, send the next request unless time is up. */
static void on_value(Loop *loop, Connection *connection) {
    if (--connection->values_missing > 0)
        return;
    if (connection->plan.requests_count == 0) {
        loop->all_deliveries++;
        loop->outcome->deliveries += loop->is_measuring;
        connection->values_missing = 1;
        return;
    }
    if (connection->plan.requests[connection->current].ends_operation) {
        int64_t now = now_ns();
        if (loop->end_ns == 0 && now >= loop->warm_ns)
            loop->end_ns = now + loop->duration_ns;
        loop->is_measuring = now <= loop->end_ns;
        loop->outcome->all_operations++;
        if (loop->is_measuring)
            record_latency(loop, now - connection->began_ns);
        connection->began_ns = now;
        if (loop->end_ns != 0 && now >= loop->end_ns) {
            loop->sending--;
            return;
        }
        if (connection->plan.reconnects)
            reconnect(loop, connection);
    }
    connection->current = (connection->current + 1) % connection->plan.requests_count;
    send_request(loop, connection);
}

/* Handle one line of RESP2, without its line end. */
static void on_line(Loop *loop, Connection *connection, const char *line) {
    int64_t length = line[0] == '$' || line[0] == '*' ? atoll(line + 1) : 0;
    if (connection->values_missing == 0) {
        fail(loop, "the server sent a reply to no command", "");
    } else if (line[0] == '-') {
        fail(loop, "the server answered ", line + 1);
    } else if (length < 0) {
        fail(loop, "the server answered with a null, so data are missing", "");
    } else if (line[0] == '$') {
        connection->bulk_missing = length + 2;
    } else {
        connection->values_missing += length;
        on_value(loop, connection);
    }
}

static void receive(Loop *loop, Connection *connection) {
    char data[RECEIVE_BYTES];
    ssize_t size = recv((int)connection->plan.socket, data, sizeof data, 0);
    if (size == 0 || (size < 0 && errno != EINTR))
        fail(loop, "the server closed a connection", "");
    for (ssize_t at = 0; at < size && loop->outcome->error[0] == 0;) {
        if (connection->bulk_missing > 0) {
            int64_t skipped = connection->bulk_missing < size - at ? connection->bulk_missing : size - at;
            at += skipped;
            connection->bulk_missing -= skipped;
            if (connection->bulk_missing == 0)
                on_value(loop, connection);
            continue;
        }
        char byte = data[at++];
        if (byte == '\n') {
            connection->line[connection->line_size] = 0;
            connection->line_size = 0;
            on_line(loop, connection, connection->line);
        } else if (byte != '\r' && connection->line_size < LINE_BYTES - 1) {
            connection->line[connection->line_size++] = byte;
        }
    }
}

/* Send requests during the warm-up and the measured window, then wait for all outstanding replies and deliveries. */
void run_load(const Plan *plans, int64_t count, int64_t warmup_ns, int64_t duration_ns, int64_t timeout_ms,
              Outcome *outcome) {
    Loop loop = {.outcome = outcome, .warm_ns = now_ns() + warmup_ns, .duration_ns = duration_ns};
    Connection *connections = calloc((size_t)count, sizeof *connections);
    loop.epoll = epoll_create1(EPOLL_CLOEXEC);
    memcpy(loop.random_state, &loop.warm_ns, sizeof loop.random_state); /* differs between generators */
    int64_t subscribers = 0;
    if (connections == NULL || loop.epoll < 0)
        fail(&loop, "the load generator cannot start: ", strerror(errno));
    for (int64_t i = 0; i < count && outcome->error[0] == 0; i++) {
        connections[i] = (Connection){.plan = plans[i], .began_ns = now_ns(), .values_missing = 1};
        if (!watch(&loop, &connections[i])) {
            fail(&loop, "the load generator cannot start: ", strerror(errno));
        } else if (plans[i].requests_count == 0) {
            subscribers++;
        } else {
            loop.sending++;
            send_request(&loop, &connections[i]);
        }
    }
    while (outcome->error[0] == 0 && (loop.sending > 0 || loop.all_deliveries < outcome->all_operations * subscribers)) {
        struct epoll_event events[EVENTS_MAX];
        int ready = epoll_wait(loop.epoll, events, EVENTS_MAX, (int)timeout_ms);
        if (ready == 0)
            fail(&loop, loop.sending > 0 ? "the server stopped answering" : "subscribers did not get every message", "");
        for (int i = 0; i < ready; i++)
            receive(&loop, events[i].data.ptr);
    }
    if (loop.epoll >= 0)
        close(loop.epoll);
    free(connections);
}

void free_outcome(Outcome *outcome) { free(outcome->latencies_ns); }
