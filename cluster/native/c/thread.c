#define _GNU_SOURCE
#include "thread.h"

enum {
    EVENTS_MAX = 64, /* per turn, to limit how long the lock is held */
    READ_BYTES_MAX = 16 << 10, /* per client and turn */
    LOG_READ_BYTES_MAX = 64 << 10,
    LANE_READ_BYTES_MAX = 256 << 10,
    SMALL_READ_BYTES_MAX = 4 << 10, /* the first read on a dedicated lane, so that thousands of lanes stay small */
    LARGE_BYTES = 2 << 20, /* of buffered replies and effects; then Python asks for a grace period (node/grace.py) */
    UNTAKEN_BYTES_MAX = 128 << 10, /* of a client's waiting input; then reading pauses */
    BLOCKED_BYTES_MAX = 16 << 20, /* the same in a blocking command, because a disconnect arrives behind the input */
    FORWARDED_BYTES_MAX = 1 << 20, /* the same behind forwarded commands, for the same reason */
};

void thread_init(DataThread *thread) {
    pthread_mutexattr_t recursive; /* garbage collection during a call may run a finalizer that calls in again */
    pthread_mutexattr_init(&recursive);
    pthread_mutexattr_settype(&recursive, PTHREAD_MUTEX_RECURSIVE);
    pthread_mutex_init(&thread->lock, &recursive);
    pthread_mutex_init(&thread->turnstile, NULL);
    pthread_mutex_init(&thread->disk.working, NULL);
    pthread_mutexattr_destroy(&recursive);
    thread->system = &system_calls;
}

void thread_lock(DataThread *thread) {
    pthread_mutex_lock(&thread->turnstile);
    pthread_mutex_lock(&thread->lock);
    pthread_mutex_unlock(&thread->turnstile);
    INVARIANT(thread->calls < CALLS_NESTED_MAX, "Python's calls are not nested deeply");
    thread->callers_systems[thread->calls++] = system_use(thread->system);
    begin_turn();
}

bool thread_unlock(DataThread *thread) {
    if (proxy_has_work(&thread->proxy, &thread->front)) /* only this thread writes to multiplexed connections */
        thread_wake(thread);
    system_use(thread->callers_systems[--thread->calls]);
    bool has_news = thread->calls == 0 && thread->system->has_news;
    pthread_mutex_unlock(&thread->lock);
    return has_news;
}

void thread_wake(DataThread *thread) {
    if (thread->runs && !thread->are_woken) {
        thread->are_woken = true;
        signal_event(thread->wakes_us);
    }
}

static void wake_python(DataThread *thread) {
    if (!thread->python_is_woken) {
        thread->python_is_woken = true;
        signal_event(thread->wakes_python);
    }
}

/* Queue the client for Python's attention, and wake Python. */
static void note(DataThread *thread, Client *client) {
    if (!client->noted && !client->gone) {
        client->noted = true;
        buffer_append(&thread->noted, &client->id, sizeof client->id);
        wake_python(thread);
    }
}

/* -- clients ------------------------------------------------------------------------------------------------ */

static void lose_client(DataThread *thread, Client *client) {
    if (!client->lost) {
        client->lost = true;
        sys()->epoll_ctl(thread->epoll, EPOLL_CTL_DEL, client->wire.socket, NULL);
        blocking_on_hangup(&thread->front, client);
        if (client->lacks_session) /* `serve_client` may close it without Python */
            client_has_events(&thread->front, client);
        else
            note(thread, client);
    }
}

static size_t unannounced_size(const Client *client) { return buffer_size(&client->input) - client->announced; }

/* Return whether to read from the client. Reading pauses while Python processes its input, or too much input is
   waiting. A router reads ahead, because a client that sends a whole pipeline before it reads would time out. */
static bool may_read(const DataThread *thread, const Client *client) {
    if (client->ended || client->closing)
        return false;
    bool is_short = memory_is_short(&thread->front), waits = client->inflight > 0 || client->backpressured;
    size_t bytes_max = is_short && waits ? READ_BYTES_MAX : UNTAKEN_BYTES_MAX;
    bool may_be_abandoned = forward_is_in_flight(client) || (is_forwarder(&thread->front) && order_is_waiting(client));
    bytes_max = may_be_abandoned && !memory_is_nearly_full(&thread->front) ? FORWARDED_BYTES_MAX : bytes_max;
    bytes_max = client->blocking.waits ? BLOCKED_BYTES_MAX : bytes_max;
    bytes_max = thread->front.policy.reads_ahead && !is_short ? SIZE_MAX : bytes_max;
    if (client->python_notified) /* a little more, so that the next commands keep their place in the order */
        return !is_short && buffer_size(&client->input) < READ_BYTES_MAX;
    if (client->holder == HANDED_OFF && is_forwarder(&thread->front) && !memory_is_nearly_full(&thread->front) &&
        order_admitted_size(client) < buffer_size(&client->input))
        return unannounced_size(client) < FORWARDED_BYTES_MAX;
    if (client->holder == HANDED_OFF)
        return unannounced_size(client) < (is_short ? READ_BYTES_MAX : UNTAKEN_BYTES_MAX);
    size_t size = buffer_size(&client->input), scanned = client->large.input_bytes; /* of a large incomplete command */
    return size <= scanned || size - scanned < bytes_max;
}

static bool has_unsent(const Client *client) { return wire_has_unsent(&client->wire, &client->out); }

static void update_interest(DataThread *thread, Client *client) {
    /* A blocked client's disconnect must be noticed even while its input is not read. */
    uint32_t reads = may_read(thread, client) ? EPOLLIN : client->blocking.waits ? EPOLLRDHUP : 0;
    uint32_t wanted = reads | (has_unsent(client) ? EPOLLOUT : 0);
    if (!client->lost && client->wire.stream != NULL) {
        proxy_watch_stream(client->wire.stream, wanted);
    } else if (!client->lost && client->interest != wanted) {
        struct epoll_event event = {.events = wanted, .data.u64 = client->id};
        sys()->epoll_ctl(thread->epoll, EPOLL_CTL_MOD, client->wire.socket, &event);
        client->interest = wanted;
    }
}

/* Send as much of the client's output as its socket accepts, and update backpressure. */
static void send_replies(DataThread *thread, Client *client) {
    size_t before = buffer_size(&client->out);
    if (!client->lost && !wire_send(&client->wire, &client->out))
        lose_client(thread, client);
    size_t left = buffer_size(&client->out);
    client->record.bytes_out += before - left;
    client_limit_capacity(&thread->front, client);
    if (client->backpressured != (left > buffer_limits.backpressure_bytes)) {
        client->backpressured = left > buffer_limits.backpressure_bytes;
        note(thread, client);
        client_has_events(&thread->front, client); /* its commands may resume */
    }
    if (client->closing && !client->lost && !has_unsent(client)) {
        lose_client(thread, client);
        wire_end(&client->wire); /* shut down right after the last reply; Python closes the socket later */
        sys()->shutdown(client->wire.socket, SHUT_WR);
    }
}

static void receive(DataThread *thread, Client *client) {
    size_t before = buffer_size(&client->input);
    WireState state = wire_receive(&client->wire, &client->input, client->large.input_bytes > 0 ? LARGE_REQUEST_BYTES : READ_BYTES_MAX);
    client->record.bytes_in += buffer_size(&client->input) - before;
    client->record.received_us = turn_us();
    if (before == 0 && client->inflight == 0)
        client_record_begin_piece(&client->record, buffer_size(&client->input), turn_us());
    client->ended = state == WIRE_ENDED;
    client->order.input_end += (int64_t)(buffer_size(&client->input) - before);
    if (state == WIRE_BROKEN)
        lose_client(thread, client);
}

/* Hold back the commands to the engine if the client has gone while Python may have it blocked. */
static void count_hangup(DataThread *thread, Client *client) {
    if (client->may_block && (client->lost || (client->ended && !client->python_notified))) {
        client->may_block = false;
        order_exempt(&thread->front, client, RELEASE_DONE); /* so that Python sees the end of the input now */
        thread->hangups++;
        wake_python(thread);
    }
}

static void on_client(DataThread *thread, Client *client, uint32_t events) {
    if (client->lost)
        return;
    if (events & EPOLLIN && may_read(thread, client))
        receive(thread, client);
    else if (events & (EPOLLHUP | EPOLLERR) || (events & EPOLLRDHUP && client->blocking.waits))
        lose_client(thread, client);
    if (client->ended)
        blocking_on_hangup(&thread->front, client);
    count_hangup(thread, client);
    front_take_commands(&thread->front, client); /* before the log's turn, so that the next entry waits for them */
    client_has_events(&thread->front, client);
}

/* Return whether Python may borrow more of a handed-off client's commands, or see the end of its input. */
static bool has_input_for_python(const Client *client) {
    size_t size = order_admitted_size(client);
    return size > client->announced || (client->ended && size == buffer_size(&client->input)) ||
           buffer_size(&client->sharded.returned) > 0;
}

static void serve_client(DataThread *thread, Client *client) {
    acceptor_close_useless_upstreams(thread, client);
    front_take_commands(&thread->front, client);
    if (client->wire.stream != NULL && client->wire.stream->multiplexer != NULL && client->holder == HERE)
        client->wire.stream->multiplexer->has_login |= !client->needs_login;
    count_hangup(thread, client);
    client_compact_input(&thread->front, client);
    send_replies(thread, client);
    if (acceptor_maybe_close(thread, client))
        return;
    if (client->lacks_session && (client->lost || client_needs_session(client)))
        note(thread, client);
    if (client->holder == HANDED_OFF && !client->python_notified && has_input_for_python(client))
        note(thread, client);
    update_interest(thread, client);
}

/* -- lanes -------------------------------------------------------------------------------------------------- */

int thread_detach_lane(DataThread *thread, Lane *lane) {
    int socket = lane->wire.socket;
    if (socket >= 0)
        sys()->epoll_ctl(thread->lanes_epoll, EPOLL_CTL_DEL, socket, NULL);
    lane->wire.socket = -1;
    return socket;
}

static void fail_lane(DataThread *thread, Lane *lane) {
    sys()->epoll_ctl(thread->lanes_epoll, EPOLL_CTL_DEL, lane->wire.socket, NULL);
    lane_fail(&thread->front, lane);
}

static void write_lane(DataThread *thread, Lane *lane) {
    if (!wire_send(&lane->wire, &lane->out)) {
        fail_lane(thread, lane);
    } else if (lane->awaits_writable != (buffer_size(&lane->out) > 0)) {
        lane->awaits_writable = !lane->awaits_writable;
        struct epoll_event event = {.events = EPOLLIN | (lane->awaits_writable ? EPOLLOUT : 0), .data.u64 = lane->id};
        sys()->epoll_ctl(thread->lanes_epoll, EPOLL_CTL_MOD, lane->wire.socket, &event);
    }
}

static void read_lane(DataThread *thread, Lane *lane) {
    bool is_small = lane->is_dedicated && buffer_size(&lane->received) < SMALL_READ_BYTES_MAX;
    size_t size = is_small ? SMALL_READ_BYTES_MAX : LANE_READ_BYTES_MAX;
    lane_make_room(&thread->front, lane, size);
    if (wire_receive(&lane->wire, &lane->received, size) == WIRE_OPEN)
        lane_on_replies(&thread->front, lane, now_us());
    else
        fail_lane(thread, lane);
}

/* Handle the events of some lanes, and return their number. Unless it `must_read`, it leaves replies in the engine
   while the clients' memory budget is full. */
static int take_lane_events(DataThread *thread, bool must_read) {
    struct epoll_event events[EVENTS_MAX];
    Front *front = &thread->front;
    int count = sys()->epoll_wait(thread->lanes_epoll, events, EVENTS_MAX, 0);
    for (int i = 0; i < count; i++) {
        Lane *lane = lane_find(front, events[i].data.u64);
        if (lane != NULL && lane->has_failed)
            fail_lane(thread, lane);
        else if (lane != NULL && events[i].events & EPOLLOUT)
            lane_enqueue(&front->to_flush, lane, &lane->must_flush);
        if (lane != NULL && !lane->has_failed && events[i].events & ~(uint32_t)EPOLLOUT && (must_read || !memory_is_full(front)))
            read_lane(thread, lane);
    }
    return count;
}

void thread_read_lanes(DataThread *thread) {
    for (size_t rounds = buffer_size(&thread->front.lanes) / sizeof(Lane *) / EVENTS_MAX + 1; rounds > 0; rounds--)
        if (take_lane_events(thread, true) < EVENTS_MAX)
            return;
}

void thread_free_lanes(DataThread *thread) {
    for (Lane *lane; (lane = front_next_closed(&thread->front)) != NULL; lane_free(lane)) {
        int socket = thread_detach_lane(thread, lane);
        if (socket >= 0) {
            sys()->shutdown(socket, SHUT_RDWR); /* also if a child process that is starting has a copy of the descriptor */
            sys()->close(socket);
        }
    }
}

static void write_lanes(DataThread *thread) {
    int64_t now = now_us();
    thread_free_lanes(thread); /* first, so that no command pushes an element to a client that has disconnected */
    if (thread->hangups == thread->hangups_reported) {
        for (Lane *lane; (lane = front_flush(&thread->front, now)) != NULL;)
            write_lane(thread, lane);
        proxy_flush_upstreams(&thread->proxy, &thread->front);
    }
    proxy_flush_connections(&thread->proxy, &thread->front);
}

/* -- the log ------------------------------------------------------------------------------------------------- */

static const char CLOSED[] = "a peer has closed";

static void read_tap(DataThread *thread) {
    Buffer *effects = &thread->log.effects;
    size_t before = buffer_size(effects);
    if (wire_receive(&(Wire){.socket = thread->tap}, effects, LOG_READ_BYTES_MAX) != WIRE_OPEN)
        thread->log.stops = "the engine has closed";
    front_effects(&thread->front, buffer_start(effects) + before, buffer_size(effects) - before);
}

static void read_peer(Log *log, Peer *peer) {
    WireState state = wire_receive(&peer->wire, &peer->input, LOG_READ_BYTES_MAX);
    log_receive(log, peer, now_us());
    if (state != WIRE_OPEN)
        log->stops = CLOSED;
}

/* Return whether a router's read waits for committed entries that Python has not fetched. */
static bool has_awaited_commits(const DataThread *thread) {
    const Log *log = &thread->log;
    return log->runs && log_has_commits(log) && thread->front.replica_reads.wanted_index > log->fetched;
}

bool thread_log_needs_fetch(const DataThread *thread, int64_t now_us) {
    const Log *log = &thread->log;
    bool has_commits = has_awaited_commits(thread) || (log_has_commits(log) && now_us >= log_feed_due_us(log));
    size_t records = log->durable > 0 ? buffer_size(&log->records) : 0;
    return log->runs && (log->stops != NULL || log->is_stuck || log->committed_offset >= thread->wanted || has_commits ||
                         buffer_size(&log->passed) > 0 ||
                         records > RECORDS_BYTES_MAX || records > thread->front.memory_limits.spare_bytes);
}

void thread_turn_log(DataThread *thread, int64_t now_us) {
    Log *log = &thread->log;
    if (log->stops != NULL)
        return;
    log->has_clients = thread->front.policy.has_clients;
    if (log->leads) {
        if (now_us < thread->front.replica_reads.announces_until_us)
            log->awaited_commit = log->committed;
        log->ledger = &thread->front.ledger;
        log_boundary(log, log->ledger->cut);
        log->has_writes_under_way = thread->front.writes_executed < thread->front.writes_submitted ||
                                    thread->front.uncommitted.tapped < thread->front.boundary;
        if (buffer_size(&log->effects) > 0 && (now_us - CLOCK_JUMP_US > log->lease_until_us ||
                                               llabs(wall_offset_us() - log->wall_offset_us) > CLOCK_JUMP_US))
            log->stops = "the clock has jumped";
    }
    log_turn(log, now_us);
    if (log->leads) {
        if (log_needs_boundary(log, now_us))
            front_ask_role(&thread->front);
        if (thread->front.published_until > thread->front.uncommitted.committed &&
            log->committed_offset > thread->front.uncommitted.committed && thread->wanted == UINT64_MAX)
            thread->wanted = log->committed_offset; /* Python sends committed messages to the other shards */
        if (log->committed_offset > thread->front.uncommitted.committed)
            thread->front.uncommitted.committed = log->committed_offset;
        thread->front.lease_until_us = log->lease_until_us;
    }
}

static void turn_log(DataThread *thread) {
    Log *log = &thread->log;
    Slice batch;
    uint64_t position;
    int64_t now = now_us();
    if (disk_is_written(&thread->disk))
        log_written(log);
    thread_turn_log(thread, now);
    for (int i = 0; i < log->peers_count; i++)
        if (log->peers[i].wire.socket >= 0 && !wire_send(&log->peers[i].wire, &log->peers[i].out))
            log->stops = CLOSED;
    if (log->stops == NULL && log_write(log, &batch, &position))
        disk_write(&thread->disk, batch, position);
    if (thread_log_needs_fetch(thread, now))
        wake_python(thread);
}

/* -- turns --------------------------------------------------------------------------------------------------- */

/* Indexes into the poll set. While the engine executes a batch, `thread_wait` ignores clients, for at most a
   millisecond: their commands go into the next batch anyway, and then cost one wakeup instead of one each. */
enum { WAKES, LANES, TAP, PEERS, CLIENTS = PEERS + PEERS_MAX };
_Static_assert(CLIENTS + 1 == WATCHED, "the poll set has room for all");

int thread_wait(DataThread *thread) {
    int64_t until_us = thread->due_us - now_us();
    int timeout = thread->due_us == 0 ? -1 : until_us < 0 ? 1 : (int)(until_us / 1000) + 1;
    return sys()->poll(thread->watched, thread->engine_works ? CLIENTS : WATCHED, thread->engine_works ? 1 : timeout);
}

void thread_prepare_wait(DataThread *thread) {
    const Log *log = &thread->log;
    struct pollfd *watched = thread->watched;
    bool has_log = log->runs && !log->stops;
    watched[WAKES] = (struct pollfd){thread->wakes_us, POLLIN, 0};
    watched[CLIENTS] = (struct pollfd){thread->epoll, POLLIN, 0};
    bool reads_lanes = !thread->front.broken && !memory_is_full(&thread->front);
    watched[LANES] = (struct pollfd){reads_lanes ? thread->lanes_epoll : -1, POLLIN, 0};
    watched[TAP] = (struct pollfd){has_log ? thread->tap : -1, POLLIN, 0};
    for (int i = 0; i < PEERS_MAX; i++) {
        watched[PEERS + i].fd = has_log && i < log->peers_count ? log->peers[i].wire.socket : -1;
        bool has_more = has_log && wire_has_unsent(&log->peers[i].wire, &log->peers[i].out);
        watched[PEERS + i].events = (short)(POLLIN | (has_more ? POLLOUT : 0));
    }
    thread->engine_works = watched[LANES].fd >= 0 && thread->front.working_count > 0;
    thread->due_us = has_log ? log_due_us(log) : 0;
    int64_t order_us = order_due_us(&thread->front);
    if (order_us != 0 && (thread->due_us == 0 || order_us < thread->due_us))
        thread->due_us = order_us;
}

static void take_events(DataThread *thread, const struct pollfd *watched) {
    struct epoll_event events[EVENTS_MAX];
    Log *log = &thread->log;
    uint64_t times;
    if (watched[WAKES].revents != 0 && sys()->read(thread->wakes_us, &times, sizeof times) > 0)
        thread->are_woken = false;
    if (watched[LANES].revents != 0)
        take_lane_events(thread, false);
    if (log->runs && thread->tap >= 0 && thread->tap == watched[TAP].fd && watched[TAP].revents != 0)
        read_tap(thread);
    for (int i = 0; log->runs && i < log->peers_count; i++)
        if (log->peers[i].wire.socket == watched[PEERS + i].fd && watched[PEERS + i].revents & ~POLLOUT)
            read_peer(log, &log->peers[i]);
    if (log->runs && !log->leads)
        replica_reads_follow_log(&thread->front, log);
    int count = sys()->epoll_wait(thread->epoll, events, EVENTS_MAX, 0);
    for (int i = 0; i < count; i++) {
        Client *client = client_find(&thread->front, events[i].data.u64);
        if (client != NULL)
            on_client(thread, client, events[i].events);
        else if (events[i].data.u64 != LISTENER_ID)
            proxy_on_event(&thread->proxy, &thread->front, events[i].data.u64, events[i].events);
        else if (!acceptor_turn(thread))
            wake_python(thread);
    }
    uint32_t stream_events;
    for (Client *client; (client = proxy_next_client(&thread->proxy, &thread->front, &stream_events)) != NULL;)
        on_client(thread, client, stream_events);
}

/* Return whether the front has work for Python, other than clients' events. */
static bool needs_python(const DataThread *thread) {
    const Front *front = &thread->front;
    bool has_boundary = front->boundary > thread->boundary_reported && !thread->log.runs;
    bool has_lanes = front->broken || front_wants_lane(front) || buffer_size(&front->failed) > 0;
    return has_boundary || has_lanes || front->role_refused || buffer_size(&front->slow) > 0 ||
           buffer_size(&front->grown) > 0 || ledger_needs_python(&front->ledger) ||
           buffer_size(&front->strays.keys) > 0 || front->received_bytes + buffer_size(&thread->log.effects) >= LARGE_BYTES;
}

enum { FOLLOWERS_PER_TURN_MAX = 64 };

static void end_turn(DataThread *thread) {
    Front *front = &thread->front;
    bool has_log = thread->log.runs;
    if (has_log && !thread->log.stops)
        turn_log(thread);
    else if (has_log)
        wake_python(thread); /* the log stopped on an incoming message, and a vote or takeover may be waiting */
    const Log *log = &thread->log;
    if (has_log && log->leads)
        front->replica_reads.position.in_log = log->committed;
    batches_release(front, has_log && log->leads ? &(CommittedEntry){log->committed, log->term, log->committed_offset} : NULL);
    if (front_release(front, now_us())) /* read the clock after the replies, to prove the lease (gate.py) */
        thread_wake(thread);
    for (Client *client; (client = front_next_event(front)) != NULL;)
        serve_client(thread, client);
    write_lanes(thread);
    if (order_advance(front))
        thread_wake(thread);
    /* Each write lets the next client of the same key follow. Without this loop, each would need a turn. */
    for (int count = 0; front->order.has_follower && count < FOLLOWERS_PER_TURN_MAX; count++) {
        write_lanes(thread);
        order_advance(front);
    }
    if (needs_python(thread) || has_awaited_commits(thread) || proxy_needs_python(&thread->proxy, front))
        wake_python(thread);
    if (proxy_has_work(&thread->proxy, front))
        thread_wake(thread);
}

void thread_turn(DataThread *thread) {
    pthread_mutex_lock(&thread->turnstile);
    pthread_mutex_unlock(&thread->turnstile);
    pthread_mutex_lock(&thread->lock);
    begin_turn();
    take_events(thread, thread->watched);
    end_turn(thread);
    thread->has_turned = true;
    thread_prepare_wait(thread);
    pthread_mutex_unlock(&thread->lock);
}

static void *run(void *argument) {
    DataThread *thread = argument;
    while (!__atomic_load_n(&thread->stops, __ATOMIC_ACQUIRE)) {
        thread_wait(thread);
        thread_turn(thread);
    }
    return NULL;
}

/* -- from Python ---------------------------------------------------------------------------------------------- */

int thread_start(DataThread *thread) {
    thread_prepare_wait(thread);
    int error = pthread_create(&thread->disk.thread, NULL, disk_run, &thread->disk);
    if (error == 0 && (error = pthread_create(&thread->thread, NULL, run, thread)) != 0)
        disk_stop(&thread->disk);
    return error;
}

void thread_stop(DataThread *thread) {
    SystemCalls *callers = system_use(thread->system);
    __atomic_store_n(&thread->stops, true, __ATOMIC_RELEASE);
    signal_event(thread->wakes_us);
    pthread_join(thread->thread, NULL);
    disk_stop(&thread->disk);
    system_use(callers);
}

int thread_release_disk(DataThread *thread) {
    SystemCalls *callers = system_use(thread->system);
    int error = disk_release(&thread->disk);
    system_use(callers);
    return error;
}

bool thread_has_unread(const Client *client) {
    char first;
    return buffer_size(&client->input) > 0 || sys()->recv(client->wire.socket, &first, 1, MSG_PEEK | MSG_DONTWAIT) > 0;
}

void thread_close_socket(int socket) { sys()->close(socket); }

void thread_end_wakeup(DataThread *thread) {
    uint64_t times;
    if (sys()->read(thread->wakes_python, &times, sizeof times) > 0)
        thread->python_is_woken = false;
}

bool thread_watch(DataThread *thread, const Client *client) {
    struct epoll_event event = {.data.u64 = client->id};
    return sys()->epoll_ctl(thread->epoll, EPOLL_CTL_ADD, client->wire.socket, &event) == 0;
}

bool thread_watch_lane(DataThread *thread, const Lane *lane) {
    struct epoll_event event = {.events = EPOLLIN, .data.u64 = lane->id};
    return sys()->epoll_ctl(thread->lanes_epoll, EPOLL_CTL_ADD, lane->wire.socket, &event) == 0;
}

void thread_admit_follower(DataThread *thread) {
    Client *client = order_admit_follower(&thread->front);
    if (client != NULL && has_input_for_python(client))
        note(thread, client);
}

void thread_write(DataThread *thread, Client *client, const char *data, size_t size) {
    /* epoll reports sockets in the order in which they became readable, but only from their registration on. */
    if (client->interest == 0)
        update_interest(thread, client);
    pubsub_append(&thread->front, client, (Slice){data, size});
    send_replies(thread, client);
    update_interest(thread, client);
}

void thread_finish(DataThread *thread, Client *client, bool at_once) {
    client->closing = client->python_notified = true;
    client->holder = HANDED_OFF; /* accept no more commands */
    client_discard_announced(client);
    order_exempt(&thread->front, client, RELEASE_DONE);
    if (thread->front.order.waiting > 0)
        thread_wake(thread);
    if (at_once) {
        lose_client(thread, client);
        buffer_free(&client->out); /* now, because the memory budget no longer counts an evicted client */
    } else {
        send_replies(thread, client);
    }
    update_interest(thread, client);
}
