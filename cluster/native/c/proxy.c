#include "proxy.h"

#include "system.h"

enum {
    CONNECTION_READ_BYTES_MAX = 256 << 10,
    UPSTREAM_READ_BYTES_MAX = 64 << 10,
    SMALL_READ_BYTES_MAX = 4 << 10, /* so that thousands of quiet subscribers stay small */
};

/* These bits mark ids in epoll and in `ready`. No client's id has them. */
static const uint64_t IS_UPSTREAM = (uint64_t)1 << 63, IS_CONNECTION = (uint64_t)1 << 31;

static bool watch(Proxy *proxy, int operation, int socket, uint64_t id, uint32_t events) {
    struct epoll_event event = {.events = events, .data.u64 = id};
    return sys()->epoll_ctl(proxy->epoll, operation, socket, &event) == 0;
}

/* Send what the socket accepts, and wait for it to become writable if bytes remain. Returns false on error. */
static bool send_and_watch(Proxy *proxy, const Wire *wire, Buffer *out, uint64_t id, bool *awaits_writable) {
    if (!wire_send(wire, out))
        return false;
    if (wire->socket < 0 || *awaits_writable == wire_has_unsent(wire, out))
        return true;
    *awaits_writable = !*awaits_writable;
    return watch(proxy, EPOLL_CTL_MOD, wire->socket, id, EPOLLIN | (*awaits_writable ? EPOLLOUT : 0));
}

/* -- multiplexed connections ----------------------------------------------------------------------------- */

static bool is_live(const MultiplexedConnection *connection) { return connection->is_open && !connection->is_lost; }

bool proxy_watch_connection(Proxy *proxy, int index) {
    int socket = proxy->connections[index].wire.socket;
    uint64_t id = IS_CONNECTION | (uint64_t)index;
    proxy->count = index < proxy->count ? proxy->count : index + 1;
    proxy->connections[index].interest = EPOLLIN;
    /* The socket is registered already if it was a client's. */
    return watch(proxy, EPOLL_CTL_MOD, socket, id, EPOLLIN) || watch(proxy, EPOLL_CTL_ADD, socket, id, EPOLLIN);
}

void proxy_end_connection(Proxy *proxy, int index) {
    MultiplexedConnection *connection = &proxy->connections[index];
    sys()->epoll_ctl(proxy->epoll, EPOLL_CTL_DEL, connection->wire.socket, NULL);
    multiplexer_end(&connection->multiplexer);
    connection->is_lost = true;
}

/* Process the connection's frames. A stream that C admits at its OPEN frame is served in the order of the frames. */
static void take_frames(Proxy *proxy, Front *front, MultiplexedConnection *connection) {
    Multiplexer *multiplexer = &connection->multiplexer;
    for (Stream *stream; (stream = multiplexer_receive_until_open(multiplexer, multiplexer->accepts)) != NULL;) {
        Slice address = {connection->address, strlen(connection->address)};
        Client *client = address.size > 0 ? admission_open(front, address) : NULL;
        if (client == NULL) {
            multiplexer_postpone(stream);
        } else {
            client->wire.stream = stream;
            stream->owner = client->id;
            stream->ready = &proxy->ready;
        }
    }
}

static void read_connection(Proxy *proxy, Front *front, int index) {
    MultiplexedConnection *connection = &proxy->connections[index];
    Multiplexer *multiplexer = &connection->multiplexer;
    size_t before = buffer_size(&multiplexer->input);
    WireState state = wire_receive(&connection->wire, &multiplexer->input, CONNECTION_READ_BYTES_MAX);
    zone_count(front, multiplexer->node, 0, buffer_size(&multiplexer->input) - before);
    take_frames(proxy, front, connection);
    if (multiplexer->request != 0 && multiplexer->accepts)
        replica_reads_on_request(front, multiplexer);
    else if (multiplexer->request != 0)
        zone_take_confirmation(front, multiplexer);
    if (state != WIRE_OPEN || connection->multiplexer.broken)
        proxy_end_connection(proxy, index);
}

/* Send what the socket accepts, and wait for the events that the connection needs next. Returns false on error. */
static bool flush_connection(Proxy *proxy, Front *front, int index) {
    MultiplexedConnection *connection = &proxy->connections[index];
    Multiplexer *multiplexer = &connection->multiplexer;
    bool awaits_memory = !multiplexer->accepts && memory_is_full(front);
    if (!awaits_memory)
        multiplexer->repeated_bytes = 0;
    if (multiplexer->request != 0 && multiplexer->accepts)
        replica_reads_confirm(front, multiplexer);
    else if (front->zone.is_on)
        zone_maybe_request(front, multiplexer);
    if (buffer_size(&multiplexer->out) == 0 && connection->interest == EPOLLIN && !multiplexer_is_paused(multiplexer) &&
        buffer_size(&multiplexer->input) == 0 && !awaits_memory)
        return true;
    if (!wire_send(&connection->wire, &multiplexer->out))
        return false;
    take_frames(proxy, front, connection);
    uint32_t before = connection->interest;
    connection->interest = (multiplexer_is_paused(multiplexer) || awaits_memory ? 0 : EPOLLIN) |
                           (wire_has_unsent(&connection->wire, &multiplexer->out) ? EPOLLOUT : 0);
    if (multiplexer->broken || connection->interest == before)
        return !multiplexer->broken;
    return watch(proxy, EPOLL_CTL_MOD, connection->wire.socket, IS_CONNECTION | (uint64_t)index, connection->interest);
}

void proxy_flush_connections(Proxy *proxy, Front *front) {
    for (int index = 0; index < proxy->count; index++)
        if (is_live(&proxy->connections[index]) && !flush_connection(proxy, front, index))
            proxy_end_connection(proxy, index);
}

/* -- upstreams ------------------------------------------------------------------------------------------- */

static bool has_wire(const Upstream *upstream) { return upstream->lane.wire.socket >= 0 || upstream->lane.wire.stream; }

bool proxy_attach_socket(Proxy *proxy, Front *front, Upstream *upstream, int socket) {
    if (!watch(proxy, EPOLL_CTL_ADD, socket, IS_UPSTREAM | upstream->id, EPOLLIN))
        return false;
    upstream->lane.wire.socket = socket;
    upstream_flush_later(front, upstream);
    return true;
}

static void use_stream(Proxy *proxy, Upstream *upstream, Stream *stream) {
    upstream->lane.wire.stream = stream;
    stream->multiplexer->node = upstream->leader;
    stream->owner = IS_UPSTREAM | upstream->id;
    stream->ready = &proxy->ready;
}

bool proxy_attach_stream(Proxy *proxy, Front *front, Upstream *upstream, int index) {
    Stream *stream = multiplexer_open(&proxy->connections[index].multiplexer);
    if (stream == NULL)
        return false;
    use_stream(proxy, upstream, stream);
    upstream_flush_later(front, upstream);
    return true;
}

Upstream *proxy_open_upstream(Proxy *proxy, Client *client, uint32_t place, const OpeningTarget *target) {
    for (int index = 0; index < proxy->count; index++) {
        Multiplexer *multiplexer = &proxy->connections[index].multiplexer;
        Stream *stream = multiplexer->node == target->node ? multiplexer_open(multiplexer) : NULL;
        if (stream != NULL) {
            Upstream *upstream = upstream_open(client, place, target->node);
            use_stream(proxy, upstream, stream);
            return upstream;
        }
    }
    return NULL;
}

void proxy_detach(Proxy *proxy, Upstream *upstream) {
    Wire *wire = &upstream->lane.wire;
    if (wire->stream != NULL)
        stream_free(wire->stream);
    if (wire->socket >= 0) {
        sys()->epoll_ctl(proxy->epoll, EPOLL_CTL_DEL, wire->socket, NULL);
        sys()->shutdown(wire->socket, SHUT_RDWR); /* also if a child process that is starting has a copy of the descriptor */
        sys()->close(wire->socket);
    }
    *wire = (Wire){.socket = -1};
}

static void end_upstream(Proxy *proxy, Front *front, Upstream *upstream) {
    proxy_detach(proxy, upstream);
    upstream_end(front, upstream);
}

/* Read from the upstream's socket, or all that its stream has received. */
static void read_upstream(Proxy *proxy, Front *front, Upstream *upstream) {
    Lane *lane = &upstream->lane;
    const Stream *stream = lane->wire.stream;
    bool is_small = lane->received.capacity <= SMALL_READ_BYTES_MAX && lane->received.end <= SMALL_READ_BYTES_MAX / 2;
    size_t size = is_small ? SMALL_READ_BYTES_MAX - lane->received.end : UPSTREAM_READ_BYTES_MAX;
    size = stream != NULL ? STREAM_WINDOW_BYTES : message_reads_size(front, upstream, size);
    size_t before = buffer_size(&lane->received);
    WireState state = upstream->has_ended ? WIRE_ENDED : wire_receive(&lane->wire, &lane->received, size);
    zone_count(front, upstream->leader, 0, stream == NULL ? buffer_size(&lane->received) - before : 0);
    bool has_ended = state != WIRE_OPEN || (stream != NULL && stream->multiplexer == NULL);
    upstream_on_data(front, upstream);
    if (has_ended)
        end_upstream(proxy, front, upstream);
}

/* Start or stop reading from the upstream's socket. */
static void set_reading(Proxy *proxy, const Upstream *upstream, bool is_reading) {
    const Lane *lane = &upstream->lane;
    uint32_t events = is_reading ? EPOLLIN | (lane->awaits_writable ? EPOLLOUT : 0) : 0;
    if (lane->wire.socket >= 0)
        watch(proxy, EPOLL_CTL_MOD, lane->wire.socket, IS_UPSTREAM | upstream->id, events);
}

void proxy_flush_upstreams(Proxy *proxy, Front *front) {
    for (Upstream *paused; !memory_is_full(front) && (paused = upstream_next(front, &proxy->paused)) != NULL;)
        set_reading(proxy, paused, true);
    for (Upstream *admitted; (admitted = message_reads_admit_next(front)) != NULL;)
        set_reading(proxy, admitted, true);
    for (Upstream *upstream; (upstream = upstream_next(front, &front->upstreams.to_flush)) != NULL;) {
        Lane *lane = &upstream->lane;
        lane->must_flush = false;
        if (upstream->kind != UPSTREAM_SUBSCRIPTIONS && !forward_admit_output(front, upstream))
            continue;
        if (!has_wire(upstream))
            upstream_note(front, upstream);
        else if (!send_and_watch(proxy, &lane->wire, &lane->out, IS_UPSTREAM | upstream->id, &lane->awaits_writable))
            read_upstream(proxy, front, upstream); /* finds the end, after the replies that have arrived */
    }
}

/* -- events ---------------------------------------------------------------------------------------------- */

static void on_upstream(Proxy *proxy, Front *front, uint64_t id) {
    Upstream *upstream = upstream_find(front, id & ~IS_UPSTREAM);
    if (upstream == NULL || !has_wire(upstream))
        return;
    if (upstream->lane.wire.stream != NULL)
        upstream->lane.wire.stream->is_queued = false;
    read_upstream(proxy, front, upstream);
    if (buffer_size(&upstream->lane.out) > 0)
        upstream_flush_later(front, upstream);
}

void proxy_on_event(Proxy *proxy, Front *front, uint64_t id, uint32_t events) {
    int index = (int)(id & (MULTIPLEXED_MAX - 1));
    bool may_pause = id & IS_UPSTREAM && !(events & (EPOLLHUP | EPOLLERR));
    Upstream *upstream = may_pause ? upstream_find(front, id & ~IS_UPSTREAM) : NULL;
    if (upstream != NULL && memory_is_full(front))
        buffer_append(&proxy->paused, &upstream->id, sizeof upstream->id);
    if (upstream != NULL && (memory_is_full(front) || message_reads_maybe_wait(front, upstream)))
        set_reading(proxy, upstream, false);
    else if (id & IS_UPSTREAM)
        on_upstream(proxy, front, id);
    else if (id & IS_CONNECTION && is_live(&proxy->connections[index]) && events & ~(uint32_t)EPOLLOUT)
        read_connection(proxy, front, index);
}

/* Process the frames that have waited until all ready streams were read. Returns whether some are ready again. */
static bool take_waiting_frames(Proxy *proxy, Front *front) {
    for (int index = 0; index < proxy->count; index++)
        if (is_live(&proxy->connections[index]) && proxy->connections[index].multiplexer.awaits_readers)
            take_frames(proxy, front, &proxy->connections[index]);
    return buffer_size(&proxy->ready) > 0;
}

Client *proxy_next_client(Proxy *proxy, Front *front, uint32_t *events) {
    while (buffer_size(&proxy->ready) > 0 || take_waiting_frames(proxy, front)) {
        uint64_t id = *(uint64_t *)buffer_start(&proxy->ready);
        buffer_take(&proxy->ready, sizeof id);
        Client *client = id & IS_UPSTREAM ? NULL : client_find(front, id);
        if (id & IS_UPSTREAM)
            on_upstream(proxy, front, id);
        if (client != NULL) {
            client->wire.stream->is_queued = false;
            *events = EPOLLIN | (client->wire.stream->multiplexer == NULL ? EPOLLRDHUP : 0);
            return client;
        }
    }
    return NULL;
}

void proxy_watch_stream(Stream *stream, uint32_t events) {
    bool has_ended = stream->multiplexer == NULL;
    if ((events & EPOLLIN && buffer_size(&stream->received) > 0) || (events != 0 && has_ended))
        stream_notify(stream);
}

bool proxy_has_work(const Proxy *proxy, const Front *front) {
    for (int index = 0; index < proxy->count; index++) {
        const MultiplexedConnection *connection = &proxy->connections[index];
        if (buffer_size(&connection->multiplexer.out) > 0 && !(connection->interest & EPOLLOUT))
            return true;
    }
    return buffer_size(&proxy->ready) > 0 || buffer_size(&front->with_events) > 0 || message_reads_can_continue(front);
}

int proxy_connection_of(const Proxy *proxy, const Stream *stream) {
    for (int index = 0; index < proxy->count; index++)
        if (stream->multiplexer == &proxy->connections[index].multiplexer)
            return index;
    return -1;
}

int proxy_next_for_python(const Proxy *proxy, int index) {
    for (; index < proxy->count; index++) {
        const MultiplexedConnection *connection = &proxy->connections[index];
        if (connection->is_open && (connection->is_lost || buffer_size(&connection->multiplexer.opened) > 0))
            return index;
    }
    return -1;
}

bool proxy_needs_python(const Proxy *proxy, const Front *front) {
    return proxy_next_for_python(proxy, 0) >= 0 || buffer_size(&front->upstreams.noted) > 0 ||
           buffer_size(&front->zone.wanted) > 0;
}
