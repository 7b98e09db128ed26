/* Keeps a later command from overtaking an earlier one that names the same key or channel (order.h). */

#include "forward.h"
#include "system.h"

/* As in cluster/front/lanes/arrival_order.py, which explains them: */
enum { WINDOW_BYTES = 16 << 10, OUTAGE_US = 10000000, OTHER_SHARD_US = 250000, CHECK_US = 50000 };
enum { SIMPLE_BYTES_MAX = WINDOW_BYTES / 4 }; /* leaves room for what a lane adds */
enum { UNCONFIRMED_MAX = 32 }; /* arrivals that wait for a later batch, before one is sent for them */

typedef enum {
    ARRIVAL_UNSENT,  /* the commands are in the client's input, or Python has them */
    ARRIVAL_ON_LANE, /* C has queued them on a lane */
    ARRIVAL_WRITTEN, /* Python has written them to a connection to the engine */
    ARRIVAL_FINISHED,
} ArrivalState;

struct Mark {
    Access access;
    Arrival *arrival;
    Mark *older, **link; /* `link` is the pointer to this mark in its list */
};

struct Arrival {
    uint64_t number;
    ArrivalState state;
    Route route; /* of the node at that time */
    int64_t since_us;
    Arrival *older, *newer;
    uint32_t kinds;   /* a bit for each kind of access among the marks */
    uint32_t waiters; /* the arrivals whose `blocker` this one is */
    bool had_outage;  /* it was finished by an outage, which then also ends the waits of its waiters */
    uint64_t client;  /* the id of the commands' client; 0 for commands on a lane */
    /* While it is unsent: */
    Arrival *next_of_client;
    Arrival *blocker;   /* the arrival for which it waits, or NULL */
    int64_t start, end; /* positions in the client's input */
    bool may_publish;
    bool has_no_place;    /* the commands wait for earlier ones, but delay no later ones */
    bool is_simple;       /* the commands are short, all have keys, and none is a script */
    bool uses_quiet_lane; /* Python writes them to such a lane, so the engine gets them in one read */
    bool is_admitted;     /* Python may borrow the commands */
    bool was_paused; /* a forwarder has read the commands just after a pause, so they may be much older */
    uint64_t shards; /* on which the commands may depend, as in `Accesses` */
    /* Later: */
    uint64_t lane, reply; /* the lane's id, and the number of the last reply */
    uint64_t batch;       /* the last one that C had flushed when Python wrote the commands */
    size_t marks_count;
    Mark marks[];
};

/* Return the position of the first byte in the client's `input`. */
static int64_t input_start(const Client *client) {
    return client->order.input_end - (int64_t)buffer_size(&client->input);
}

static Slice input_from(const Client *client, int64_t position) {
    size_t skipped = (size_t)(position - input_start(client));
    return (Slice){buffer_start(&client->input) + skipped, buffer_size(&client->input) - skipped};
}

/* Return whether the client's commands have an order. A replica's data changes only through the log. At a new
   primary, a client's earlier commands may still come back from the former one. */
static bool has_order(const Front *front, const Client *client) {
    return is_forwarder(front) ||
           (front->route == ROUTE_PRIMARY && client->upstreams[UPSTREAM_COMMANDS] == NULL);
}

/* -- arrivals and their marks --------------------------------------------------------------------------- */

static Mark **list_of(Order *order, Access access) {
    if (access < ACCESS_KINDS)
        return &order->wildcards[access];
    return &order->buckets[(access >> 32) % ORDER_BUCKETS][access & ACCESS_WRITES];
}

static void add_mark(Order *order, Arrival *arrival, Access access) {
    Mark **list = list_of(order, access);
    if (*list != NULL && (*list)->arrival == arrival && (*list)->access == access)
        return;
    Mark *mark = &arrival->marks[arrival->marks_count++];
    *mark = (Mark){.access = access, .arrival = arrival, .older = *list, .link = list};
    if (mark->older != NULL)
        mark->older->link = &mark->older;
    *list = mark;
    order->of_kind[access % ACCESS_KINDS] += !(arrival->kinds >> access % ACCESS_KINDS & 1);
    arrival->kinds |= 1u << access % ACCESS_KINDS;
}

static Arrival *add_arrival(Front *front, const Accesses *accesses, ArrivalState state) {
    Order *order = &front->order;
    size_t count = buffer_size(&accesses->items) / sizeof(Access);
    Arrival *arrival = allocate_zeroed(sizeof *arrival + count * sizeof(Mark));
    arrival->number = ++order->numbered;
    arrival->state = state;
    arrival->route = front->route;
    arrival->since_us = turn_us();
    arrival->older = order->newest;
    *(order->newest != NULL ? &order->newest->newer : &order->oldest) = arrival;
    order->newest = arrival;
    for (size_t i = 0; i < count; i++)
        add_mark(order, arrival, ((const Access *)buffer_start(&accesses->items))[i]);
    return arrival;
}

static void set_blocker(Order *order, Arrival *arrival, Arrival *blocker) {
    if (arrival->blocker != NULL)
        arrival->blocker->waiters--, order->waiting--;
    if ((arrival->blocker = blocker) != NULL)
        blocker->waiters++, order->waiting++;
}

/* Remove the marks of an arrival that no client has. `order_advance` then ends the waits for it. */
static void finish(Order *order, Arrival *arrival) {
    for (Mark *mark = arrival->marks; mark < arrival->marks + arrival->marks_count; mark++)
        if ((*mark->link = mark->older) != NULL)
            mark->older->link = mark->link;
    for (int kind = 0; kind < ACCESS_KINDS; kind++)
        order->of_kind[kind] -= arrival->kinds >> kind & 1;
    arrival->state = ARRIVAL_FINISHED;
}

static void free_arrival(Order *order, Arrival *arrival) {
    *(arrival->older != NULL ? &arrival->older->newer : &order->oldest) = arrival->newer;
    *(arrival->newer != NULL ? &arrival->newer->older : &order->newest) = arrival->older;
    free(arrival);
}

static size_t memory_of(const Arrival *arrival) {
    return sizeof *arrival + arrival->marks_count * sizeof(Mark);
}

/* Release the client's arrivals that end at or before `position`. */
static void release_until(Front *front, Client *client, int64_t position, Release release) {
    ClientOrder *own = &client->order;
    for (Arrival *arrival; (arrival = own->oldest) != NULL && arrival->end <= position;) {
        own->oldest = arrival->next_of_client;
        own->newest = own->oldest != NULL ? own->newest : NULL;
        own->mark_bytes -= memory_of(arrival);
        set_blocker(&front->order, arrival, NULL);
        arrival->had_outage = release == RELEASE_OUTAGE;
        arrival->batch = front->order.batches_flushed;
        if (release == RELEASE_WRITTEN && front->route == ROUTE_PRIMARY)
            arrival->state = ARRIVAL_WRITTEN;
        else
            finish(&front->order, arrival);
    }
}

void order_exempt(Front *front, Client *client, Release release) {
    ClientOrder *own = &client->order;
    if (own->oldest != NULL)
        client_has_events(front, client);
    for (const Arrival *arrival = own->oldest; arrival != NULL; arrival = arrival->next_of_client)
        if (arrival->blocker != NULL && client->ended && client->holder != HERE && is_forwarder(front))
            own->waited_us = turn_us() - (arrival->was_paused ? 0 : arrival->since_us); /* see `resume` */
    release_until(front, client, INT64_MAX, release);
    own->exempt_until = own->marked_until = own->input_end;
    buffer_free(&own->incomplete);
}

/* -- conflicts ------------------------------------------------------------------------------------------ */

/* Return whether the engine has certainly read the commands of an arrival that is on a lane or written. */
static bool is_confirmed(const Front *front, const Arrival *arrival) {
    if (arrival->state == ARRIVAL_WRITTEN)
        return front->order.batch_answered > arrival->batch;
    const Lane *lane = lane_find(front, arrival->lane);
    if (lane == NULL || lane_is_idle(lane) || arrival->reply < lane->replies.answered)
        return true;
    bool needs_one_read = !lane->is_working || buffer_size(&lane->last_batch.commands) <= WINDOW_BYTES;
    return arrival->reply < lane->replies.sent && needs_one_read &&
           front->order.batch_answered > lane->batch_number;
}

/* Return whether the client's lane with settings is *quiet*: it is idle, and the engine has polled its
   sockets since it last read from that lane. The engine's poll reports such a socket behind all that became
   readable earlier, so commands on it need not wait until the engine has read those. `next` is the client's
   next arrival. */
static bool has_quiet_lane(const Front *front, const Client *client, const Arrival *next) {
    uint64_t batch = 0;
    if (client->holder == HERE && client->has_settings && client->dedicated != NULL &&
        lane_is_idle(client->dedicated))
        batch = client->dedicated->idle_from_batch;
    else if (client->holder == HANDED_OFF && !client->python_notified && next->is_simple &&
             next->start == input_start(client))
        batch = client->order.idle_from_batch;
    return batch != 0 && front->order.batch_answered >= batch && front->route == ROUTE_PRIMARY;
}

/* Return whether the arrival's commands are in a socket of the engine, which will get them in one read. */
static bool is_readable(const Front *front, const Arrival *arrival) {
    const Lane *lane = arrival->state == ARRIVAL_ON_LANE ? lane_find(front, arrival->lane) : NULL;
    if (lane == NULL)
        return arrival->state == ARRIVAL_WRITTEN && arrival->uses_quiet_lane;
    return lane->idle_from_batch != 0 && arrival->reply < lane->replies.sent &&
           buffer_size(&lane->out) == 0 && buffer_size(&lane->last_batch.commands) <= SIMPLE_BYTES_MAX;
}

/* Return whether a waiting arrival can be written directly behind its blocker. */
static bool can_follow(const Front *front, const Arrival *arrival) {
    return arrival->blocker != NULL && is_readable(front, arrival->blocker) &&
           has_quiet_lane(front, client_find(front, arrival->client), arrival);
}

/* Commands that are about to be sent, or to be announced to Python. */
typedef struct {
    uint64_t number; /* of their arrival; UINT64_MAX if they have only just arrived */
    uint64_t client;
    uint64_t lane; /* the id of the lane that C will use; 0 if there is none */
    bool has_quiet_lane;
} Candidate;

static bool may_overtake(const Front *front, const Candidate *candidate, const Arrival *arrival) {
    if (arrival->client == candidate->client || arrival->state == ARRIVAL_FINISHED || arrival->has_no_place)
        return false;
    if (arrival->state == ARRIVAL_UNSENT)
        return arrival->number < candidate->number;
    if (candidate->has_quiet_lane && is_readable(front, arrival))
        return false;
    return (arrival->state == ARRIVAL_WRITTEN || arrival->lane != candidate->lane) &&
           !is_confirmed(front, arrival);
}

static Arrival *find_in_list(Front *front, const Candidate *candidate, Access access) {
    for (const Mark *mark = *list_of(&front->order, access); mark != NULL; mark = mark->older)
        if (mark->access == access && may_overtake(front, candidate, mark->arrival))
            return mark->arrival;
    return NULL;
}

/* Return an arrival that has `access`, and that the candidate may overtake. Returns NULL if there is none. */
static Arrival *find_with_access(Front *front, const Candidate *candidate, Access access) {
    Access kind = access % ACCESS_KINDS;
    if (front->order.of_kind[kind] == 0)
        return NULL;
    if (access != kind) {
        Arrival *found = find_in_list(front, candidate, access);
        return found != NULL ? found : find_in_list(front, candidate, kind);
    }
    for (Arrival *arrival = front->order.newest; arrival != NULL; arrival = arrival->older)
        if (arrival->kinds >> kind & 1 && may_overtake(front, candidate, arrival))
            return arrival;
    return NULL;
}

/* Return an arrival for which the candidate must wait because of its `access`, or NULL. */
static Arrival *find_conflict(Front *front, const Candidate *candidate, Access access) {
    Arrival *found = find_with_access(front, candidate, access | ACCESS_WRITES);
    if (found == NULL && access & ACCESS_WRITES)
        found = find_with_access(front, candidate, access - ACCESS_WRITES);
    return found;
}

static Arrival *find_subscription(Front *front, const Candidate *candidate) {
    return find_with_access(front, candidate, ACCESS_IS_CHANNEL);
}

/* Mark the unanswered commands of the lane that was used last, because the next command uses `next`. */
static void switch_lane(Front *front, const Lane *next) {
    Order *order = &front->order;
    const Lane *lane = lane_find(front, order->unmarked_lane);
    uint64_t number = order->first_unmarked;
    order->unmarked_lane = next != NULL ? next->id : 0;
    order->first_unmarked = next != NULL ? next->replies.queued : 0;
    if (lane == NULL || lane_is_idle(lane) || front->route != ROUTE_PRIMARY)
        return;
    Accesses *accesses = accesses_begin(front);
    uint64_t last = 0;
    for (number = number > lane->replies.answered ? number : lane->replies.answered;
         number < lane->replies.queued; number++) {
        const Reply *reply = reply_at(lane, number);
        const Batch *batch = number < lane->replies.sent ? &lane->last_batch : &lane->gathered;
        if (reply->kind == REPLY_ROLE)
            continue;
        Slice commands = {buffer_start(&batch->commands) + reply->command_start, reply->command_size};
        accesses_add(front, accesses, commands, true);
        last = number;
    }
    if (buffer_size(&accesses->items) > 0) {
        Arrival *arrival = add_arrival(front, accesses, ARRIVAL_ON_LANE);
        arrival->lane = lane->id, arrival->reply = last;
    }
}

/* -- marking a client's input --------------------------------------------------------------------------- */

/* Return the shards to which C has sent the client's commands in flight. */
static uint64_t shards_in_flight(const Client *client) {
    const uint16_t *parts = (const uint16_t *)buffer_start(&client->sharded.parts);
    uint64_t shards = 0;
    for (size_t i = 0; i < buffer_size(&client->sharded.parts) / sizeof *parts; i++)
        shards |= accesses_shard_bit(parts[i]);
    return shards;
}

static void add_unsent(Front *front, Client *client, const Accesses *accesses, int64_t start, int64_t end) {
    ClientOrder *own = &client->order;
    Arrival *arrival = add_arrival(front, accesses, ARRIVAL_UNSENT);
    arrival->client = client->id;
    arrival->start = start, arrival->end = end;
    arrival->may_publish = accesses->may_publish;
    arrival->is_simple = end - start <= SIMPLE_BYTES_MAX && !accesses->has_keyless && !accesses->is_complex;
    arrival->was_paused = is_forwarder(front) && forward_is_paused(front);
    own->shards |= accesses->shards | shards_in_flight(client);
    arrival->shards = accesses->has_keyless ? UINT64_MAX : own->shards;
    own->mark_bytes += memory_of(arrival);
    *(own->newest != NULL ? &own->newest->next_of_client : &own->oldest) = arrival;
    own->newest = arrival;
}

static bool ends_transaction(Slice name) {
    return slice_is(name, "exec") || slice_is(name, "discard") || slice_is(name, "reset");
}

/* Return the size of the whole commands and transactions that begin in the first `limit` bytes of `text`.
   Sets `is_cut` if an incomplete or invalid one follows there. */
static size_t complete_size(Slice text, size_t limit, bool *is_cut) {
    size_t complete = 0, at = 0;
    bool is_queued = false;
    Slice name;
    int count;
    for (long size;
         complete < limit && (size = command_length(text.data + at, text.size - at, &name, 1, &count)) > 0;) {
        at += (size_t)size;
        is_queued = is_queued ? !ends_transaction(name) : slice_is(name, "multi");
        complete = is_queued ? complete : at;
    }
    *is_cut = complete < limit;
    return complete;
}

/* Return the part of whole `commands` that keeps its place. It begins behind any SELECT, which need not wait.
   It ends at a SELECT that must wait for the client's replies, unless a command there observes later ones.
   Each client would otherwise delay the next for a whole commit. */
static Slice part_with_place(const Front *front, const Client *client, Slice commands) {
    size_t begin = 0, end = commands.size;
    bool is_queued = false;
    Slice name;
    int count;
    long size;
    for (size_t at = 0; (size = command_length(commands.data + at, commands.size - at, &name, 1, &count)) > 0;
         at += (size_t)size) {
        is_queued = is_queued ? !ends_transaction(name) : slice_is(name, "multi");
        bool is_select = !is_queued && slice_is(name, "select");
        if (is_select && at == begin && client->inflight == 0)
            begin += (size_t)size;
        else if (is_select && at < end)
            end = at;
        else if (at > end && observes_later_commands(front, name))
            end = commands.size;
    }
    return (Slice){commands.data + begin, end - begin};
}

/* Give an arrival to the `commands` at the position `start`, if they access anything. */
static void mark_commands(Front *front, Client *client, Slice commands, int64_t start, bool has_place) {
    Accesses *accesses = accesses_begin(front);
    accesses_add(front, accesses, commands, !client->needs_login);
    if (buffer_size(&accesses->items) > 0 || accesses->may_publish) {
        add_unsent(front, client, accesses, start, start + (int64_t)commands.size);
        client->order.newest->has_no_place = !has_place;
    }
}

/* Continue the marking at `position`, with the transaction that C has queued. */
static void restart_marking(Client *client, int64_t position) {
    ClientOrder *own = &client->order;
    own->marked_until = position;
    buffer_free(&own->incomplete);
    if (client->transaction.is_open && buffer_size(&client->transaction.commands) <= WINDOW_BYTES) {
        append_text(&own->incomplete, "*1\r\n$5\r\nMULTI\r\n");
        append_slice(&own->incomplete, buffer_slice(&client->transaction.commands));
    }
}

/* Give an arrival to the client's unmarked commands that begin in the first WINDOW_BYTES of its input. */
static void mark_input(Front *front, Client *client) {
    ClientOrder *own = &client->order;
    int64_t first = input_start(client) + (int64_t)client->announced;
    if (own->marked_until < first || (own->marked_until == first && client->holder == HERE))
        restart_marking(client, first);
    int64_t start = own->marked_until, room = input_start(client) + WINDOW_BYTES - start;
    Slice text = input_from(client, start);
    size_t carried = buffer_size(&own->incomplete);
    if (room <= 0 || text.size == 0)
        return;
    if (carried > 0) {
        buffer_append(&own->incomplete, text.data,
                      text.size < 2 * WINDOW_BYTES ? text.size : 2 * WINDOW_BYTES);
        text = buffer_slice(&own->incomplete);
    }
    bool is_cut;
    size_t complete = complete_size(text, carried + (size_t)room, &is_cut);
    int64_t end = start + (int64_t)complete - (int64_t)carried;
    Slice placed = {text.data, complete};
    if (front->route != ROUTE_SHARDS) /* shards have only one database */
        placed = part_with_place(front, client, placed);
    Slice unplaced = {placed.data + placed.size, (size_t)(text.data + complete - placed.data) - placed.size};
    mark_commands(front, client, placed, end - (int64_t)(placed.size + unplaced.size), true);
    mark_commands(front, client, unplaced, end - (int64_t)unplaced.size, false);
    Slice rest = {text.data + complete, is_cut ? text.size - complete : 0};
    Buffer incomplete = {0};
    own->marked_until = is_cut ? own->input_end : end;
    int count;
    bool is_whole_rest = end + (int64_t)rest.size == own->input_end && rest.size <= WINDOW_BYTES;
    if (rest.size > 0 && is_whole_rest && command_length(rest.data, rest.size, NULL, 0, &count) != NOT_RESP)
        append_slice(&incomplete, rest);
    buffer_free(&own->incomplete);
    own->incomplete = incomplete;
}

/* Return whether input that has not been searched yet has a command that observes later commands. */
static bool find_observer(const Front *front, Client *client) {
    ClientOrder *own = &client->order;
    int64_t first = input_start(client);
    bool is_found = false;
    own->searched_until = own->searched_until > first ? own->searched_until : first;
    while (own->searched_until < first + WINDOW_BYTES) {
        Slice text = input_from(client, own->searched_until), name;
        int count;
        long size =
            command_length(text.data, text.size < WINDOW_BYTES ? text.size : WINDOW_BYTES, &name, 1, &count);
        if (size <= 0)
            break;
        own->searched_until += size;
        is_found = is_found || observes_later_commands(front, name);
    }
    return is_found;
}

/* -- commands that C sends ------------------------------------------------------------------------------ */

bool order_is_waiting(const Client *client) {
    return client->order.oldest != NULL && client->order.oldest->blocker != NULL;
}

static void wait_for(Front *front, Arrival *arrival, Arrival *blocker) {
    set_blocker(&front->order, arrival, blocker);
    if (arrival->may_publish && blocker->kinds >> ACCESS_IS_CHANNEL & 1)
        arrival->shards |= blocker->shards;
}

/* Return an arrival for which the request, or the transaction that it executes, must wait, or NULL. */
static Arrival *find_blocker(Front *front, const Client *client, const Request *request) {
    const Arrival *own = client->order.oldest;
    Candidate candidate = {own != NULL ? own->number : UINT64_MAX, client->id, front->order.unmarked_lane,
                           has_quiet_lane(front, client, own)};
    Accesses *accesses = accesses_begin(front);
    bool is_exec = client->transaction.is_open;
    accesses_add(front, accesses, is_exec ? buffer_slice(&client->transaction.commands) : request->bytes,
                 true);
    Arrival *blocker = accesses->may_publish ? find_subscription(front, &candidate) : NULL;
    const Access *items = (const Access *)buffer_start(&accesses->items);
    for (size_t i = 0; blocker == NULL && i < buffer_size(&accesses->items) / sizeof *items; i++)
        blocker = find_conflict(front, &candidate, items[i]);
    return blocker;
}

bool order_maybe_wait(Front *front, Client *client, const Request *request) {
    Order *order = &front->order;
    if (is_queued_only(client, request))
        return false;
    if (order->unmarked_lane != (request->lane != NULL ? request->lane->id : 0))
        switch_lane(front, request->lane);
    if (order->oldest == NULL || input_start(client) < client->order.exempt_until ||
        !has_order(front, client))
        return false;
    release_until(front, client, input_start(client), RELEASE_DONE);
    Arrival *blocker = find_blocker(front, client, request);
    if (blocker == NULL)
        return false;
    mark_input(front, client);
    if (client->order.oldest == NULL) { /* the request is too large to be marked */
        int64_t start = input_start(client);
        add_unsent(front, client, accesses_begin(front), start, start + (int64_t)request->bytes.size);
    }
    wait_for(front, client->order.oldest, blocker);
    return true;
}

/* -- commands that Python sends ------------------------------------------------------------------------- */

/* Let Python borrow the commands of the client's arrivals, up to the first one that must wait. */
static void admit_arrivals(Front *front, Client *client) {
    for (Arrival *arrival = client->order.oldest; arrival != NULL; arrival = arrival->next_of_client) {
        if (arrival->is_admitted)
            continue;
        if (arrival->blocker != NULL)
            return;
        switch_lane(front, NULL);
        Candidate candidate = {arrival->number, client->id, 0, has_quiet_lane(front, client, arrival)};
        Arrival *blocker = arrival->may_publish ? find_subscription(front, &candidate) : NULL;
        for (size_t i = 0; blocker == NULL && i < arrival->marks_count; i++)
            blocker = find_conflict(front, &candidate, arrival->marks[i].access);
        if (blocker != NULL) {
            wait_for(front, arrival, blocker);
            return;
        }
        arrival->is_admitted = true;
        arrival->uses_quiet_lane = candidate.has_quiet_lane;
    }
}

Client *order_admit_follower(Front *front) {
    for (Arrival *arrival = front->order.oldest; front->order.waiting > 0 && arrival != NULL;
         arrival = arrival->newer) {
        Client *client = can_follow(front, arrival) ? client_find(front, arrival->client) : NULL;
        if (client != NULL && client->holder == HANDED_OFF) {
            set_blocker(&front->order, arrival, NULL);
            admit_arrivals(front, client);
            return client;
        }
    }
    return NULL;
}

size_t order_admitted_size(const Client *client) {
    const Arrival *arrival = client->order.oldest;
    while (arrival != NULL && arrival->is_admitted)
        arrival = arrival->next_of_client;
    if (arrival == NULL)
        return buffer_size(&client->input);
    int64_t size = arrival->start - input_start(client);
    return size > (int64_t)client->announced ? (size_t)size : client->announced;
}

void order_announce(Front *front, Client *client) {
    order_end_dispatch(front, client);
    client->announced = order_admitted_size(client);
    client->order.has_announced = client->order.oldest != NULL && client->order.oldest->is_admitted;
}

void order_release(Front *front, Client *client, size_t unsent_bytes, Release release) {
    int64_t position = input_start(client) + (int64_t)client->announced - (int64_t)unsent_bytes;
    release_until(front, client, position, release);
    const Arrival *oldest = client->order.oldest;
    client->order.has_announced = oldest != NULL && oldest->end <= position + (int64_t)unsent_bytes;
}

/* -- the end of a dispatch, and of a turn --------------------------------------------------------------- */

/* Update the arrivals of a client whose commands C runs. */
static void end_own_dispatch(Front *front, Client *client) {
    ClientOrder *own = &client->order;
    bool is_waiting = order_is_waiting(client);
    bool is_postponed = (client->inflight > 0 || client->zone.is_waiting) && client->blocking.size == 0;
    if (!is_waiting)
        release_until(front, client, is_postponed ? input_start(client) : INT64_MAX, RELEASE_DONE);
    if (is_waiting || (is_postponed && find_observer(front, client))) {
        mark_input(front, client);
    } else if (own->oldest == NULL) {
        own->marked_until = own->exempt_until;
        own->shards = 0;
        if (own->incomplete.data != NULL)
            buffer_free(&own->incomplete);
    }
}

void order_end_dispatch(Front *front, Client *client) {
    bool has_stopped = client->backpressured || client->must_close || client->closing;
    if (has_stopped || client->order.is_suspended || !has_order(front, client)) {
        order_exempt(front, client, RELEASE_DONE);
    } else if (client->holder == HERE) {
        end_own_dispatch(front, client);
    } else {
        mark_input(front, client);
        if (client->holder == HANDED_OFF)
            admit_arrivals(front, client);
    }
}

/* Continue with the commands of an arrival whose wait is over. A forwarder counts that wait toward the time
   after which the end of the client's input abandons the commands, together with a read's wait for a replica
   before or after it. */
static void resume(Front *front, Client *client, const Arrival *arrival) {
    bool begins_wait = is_forwarder(front) && client->inflight == 0;
    int64_t since_us = client->progress_us > arrival->since_us ? client->progress_us : arrival->since_us;
    since_us = arrival->was_paused ? 0 : since_us;
    front_take_commands(front, client);
    if (begins_wait && client->inflight > 0)
        client->progress_us = since_us < client->progress_us ? since_us : client->progress_us;
    else if (begins_wait && client->holder != HERE)
        client->order.waited_us = turn_us() - since_us;
    else if (begins_wait && is_router(front) && client->zone.is_waiting &&
             since_us < client->zone.delayed_since_us)
        client->zone.delayed_since_us = since_us; /* the read now waits for a replica; see `zone_on_sent` */
    client_has_events(front, client);
}

static bool is_in_outage(const Front *front, const Arrival *arrival) {
    return turn_us() - arrival->since_us >= OUTAGE_US || arrival->route != front->route;
}

/* End the wait of an unsent arrival, or its order, if the time has come. Returns whether it does. */
static bool advance_unsent(Front *front, Arrival *arrival) {
    const Arrival *blocker = arrival->blocker;
    bool is_unblocked = blocker != NULL && (blocker->state == ARRIVAL_FINISHED || can_follow(front, arrival));
    bool has_outage = is_in_outage(front, arrival) || (is_unblocked && blocker->had_outage);
    bool has_several_shards = front->route == ROUTE_SHARDS && (arrival->shards & (arrival->shards - 1)) != 0;
    bool has_expired = has_outage || (has_several_shards && turn_us() - arrival->since_us >= OTHER_SHARD_US);
    if (!is_unblocked && !has_expired)
        return false;
    Client *client = client_find(front, arrival->client);
    INVARIANT(client != NULL, "a client's arrivals are released when it is closed");
    if (is_forwarder(front) && client->order.advanced_in == front->order.advances)
        return true; /* its stream is already queued for the next flush, perhaps ahead of the blocker's */
    client->order.advanced_in = front->order.advances;
    front->order.has_follower |= is_unblocked && client->holder == HERE && client->has_settings;
    set_blocker(&front->order, arrival, NULL);
    if (has_expired)
        order_exempt(front, client, has_outage ? RELEASE_OUTAGE : RELEASE_DONE);
    if (blocker != NULL)
        resume(front, client, arrival);
    return true;
}

/* Return whether only a later batch can show that the engine has read the arrival's commands, because their
   own replies may take long or go to Python. */
static bool needs_later_batch(const Front *front, const Arrival *arrival) {
    if (arrival->state == ARRIVAL_WRITTEN)
        return true;
    const Lane *lane = lane_find(front, arrival->lane);
    return arrival->reply < lane->replies.sent && (!lane->is_working || lane->is_bulk) &&
           front->order.batch_answered <= lane->batch_number;
}

bool order_advance(Front *front) {
    Order *order = &front->order;
    bool has_advanced = false, is_awaited = false;
    uint32_t unconfirmed = 0;
    order->advances++;
    order->has_follower = false;
    for (Arrival *arrival = order->oldest, *newer; arrival != NULL; arrival = newer) {
        if (arrival->state == ARRIVAL_UNSENT) {
            has_advanced |= advance_unsent(front, arrival);
        } else if (arrival->state != ARRIVAL_FINISHED) {
            if ((arrival->had_outage = is_in_outage(front, arrival)) || is_confirmed(front, arrival)) {
                finish(order, arrival);
                has_advanced |= arrival->waiters > 0;
            } else if (needs_later_batch(front, arrival)) {
                is_awaited |= arrival->waiters > 0;
                unconfirmed++;
            }
        }
        newer = arrival->newer;
        if (arrival->state == ARRIVAL_FINISHED && arrival->waiters == 0)
            free_arrival(order, arrival);
    }
    uint64_t submitted = front->submitted;
    if (is_awaited || unconfirmed >= UNCONFIRMED_MAX)
        front_ask_role(front);
    return has_advanced || front->submitted > submitted;
}

int64_t order_due_us(const Front *front) { return front->order.waiting > 0 ? turn_us() + CHECK_US : 0; }

void order_on_outage(Front *front) {
    Order *order = &front->order;
    for (Arrival *arrival = order->oldest; arrival != NULL; arrival = arrival->newer)
        arrival->since_us = turn_us() - OUTAGE_US;
    order->unmarked_lane = 0;
}

void order_free(Order *order) {
    while (order->oldest != NULL)
        free_arrival(order, order->oldest);
    buffer_free(&order->accesses.items);
}
