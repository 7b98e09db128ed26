/* `azimuth.cluster.native._native`: what Python sees of the native core. Bytes and numbers go in and out; no
   object of Python's is kept. cluster/front/express.py says what each method is for. One short function for each of
   them: that is why this file is long. */

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <errno.h>
#include <sys/socket.h>

#include "thread.h"

typedef struct {
    PyObject_HEAD
    DataThread thread;
} FrontObject;

/* "y#" writes a pointer and a Py_ssize_t: that is a Slice. */
_Static_assert(sizeof(Py_ssize_t) == sizeof(size_t), "a Slice holds what y# writes");

static bool can_seal, has_tls; /* OpenSSL is there: its ciphers; its connections, as Python's ssl has them */

static int front_object_init(FrontObject *self, PyObject *args, PyObject *Py_UNUSED(keywords)) {
    Py_ssize_t command_bytes_max;
    if (!PyArg_ParseTuple(args, "n", &command_bytes_max))
        return -1;
    if (self->thread.front.uncommitted.keys != NULL) {
        PyErr_SetString(PyExc_RuntimeError, "it has begun");
        return -1;
    }
    thread_init(&self->thread);
    if (!front_init(&self->thread.front)) {
        PyErr_NoMemory();
        return -1;
    }
    self->thread.front.command_bytes_max = (size_t)command_bytes_max;
    return 0;
}

static void front_object_free(FrontObject *self) {
    if (self->thread.front.uncommitted.keys != NULL) {
        thread_stop(&self->thread);
        front_free(&self->thread.front);
    }
    Py_TYPE(self)->tp_free((PyObject *)self);
}

/* -- what there is, and what is ours ------------------------------------------------------------------------ */

static PyObject *learn(FrontObject *self, PyObject *args) {
    CommandSpec spec = {0};
    Slice name;
    if (!PyArg_ParseTuple(args, "y#iiiii", &name.data, &name.size, &spec.arity, &spec.first_key, &spec.last_key,
                          &spec.key_step, &spec.flags))
        return NULL;
    if (name.size < 1 || name.size > COMMAND_NAME_MAX || spec.key_step < 1 || spec.first_key < 0)
        return PyErr_Format(PyExc_ValueError, "no such command can be");
    memcpy(spec.name, name.data, name.size);
    spec.name_size = (int)name.size;
    thread_lock(&self->thread);
    bool has_room = table_add(&self->thread.front.table, &spec);
    thread_unlock(&self->thread);
    return PyBool_FromLong(has_room);
}

static PyObject *own(FrontObject *self, PyObject *args) {
    Slice slots;
    if (!PyArg_ParseTuple(args, "y#", &slots.data, &slots.size))
        return NULL;
    if (slots.size != sizeof self->thread.front.slots)
        return PyErr_Format(PyExc_ValueError, "one bit for each slot");
    thread_lock(&self->thread);
    memcpy(self->thread.front.slots, slots.data, slots.size);
    thread_unlock(&self->thread);
    Py_RETURN_NONE;
}

static PyObject *reset(FrontObject *self, PyObject *args) {
    unsigned long long offset;
    if (!PyArg_ParseTuple(args, "K", &offset))
        return NULL;
    thread_lock(&self->thread);
    uncommitted_reset(&self->thread.front.uncommitted, offset);
    self->thread.front.boundary = self->thread.boundary_told = offset;
    thread_unlock(&self->thread);
    Py_RETURN_NONE;
}

static PyObject *serve(FrontObject *self, PyObject *args) {
    int engine = -1;
    if (!PyArg_ParseTuple(args, "|i", &engine))
        return NULL;
    thread_lock(&self->thread);
    self->thread.front.serves = true;
    if (engine >= 0)
        thread_connect(&self->thread, engine);
    thread_unlock(&self->thread);
    Py_RETURN_NONE;
}

static PyObject *hold(FrontObject *self, PyObject *args) {
    int held;
    if (!PyArg_ParseTuple(args, "p", &held))
        return NULL;
    thread_lock(&self->thread);
    self->thread.front.held = held;
    thread_unlock(&self->thread);
    Py_RETURN_NONE;
}

static int append(PyObject *list, PyObject *entry) {
    int failed = entry == NULL ? -1 : PyList_Append(list, entry);
    Py_XDECREF(entry);
    return failed;
}

static PyObject *lose(FrontObject *self, PyObject *args) {
    Slice in_doubt, try_again;
    if (!PyArg_ParseTuple(args, "y#y#", &in_doubt.data, &in_doubt.size, &try_again.data, &try_again.size))
        return NULL;
    PyObject *waited = PyList_New(0);
    if (waited == NULL)
        return NULL;
    int failed = 0;
    thread_lock(&self->thread);
    const Front *front = &self->thread.front;
    for (uint32_t place = 0; failed == 0 && place < front->clients_capacity; place++) {
        const Client *client = front->clients[place];
        if (client != NULL && !client->gone && client->inflight > 0)
            failed = append(waited, PyLong_FromUnsignedLongLong(client->id));
    }
    thread_disconnect(&self->thread);
    front_lose(&self->thread.front, in_doubt, try_again);
    thread_wake(&self->thread);
    thread_unlock(&self->thread);
    if (failed)
        Py_CLEAR(waited);
    return waited;
}

static PyObject *advance(FrontObject *self, PyObject *args) {
    unsigned long long committed, proven;
    long long lease_until_us;
    if (!PyArg_ParseTuple(args, "KLK", &committed, &lease_until_us, &proven))
        return NULL;
    thread_lock(&self->thread);
    Front *front = &self->thread.front;
    front_committed(front, committed);
    front->lease_until_us = lease_until_us;
    front->proven = proven;
    if (front->replies.left < front->replies.stamped)
        thread_wake(&self->thread);
    thread_unlock(&self->thread);
    Py_RETURN_NONE;
}

static PyObject *effects(FrontObject *self, PyObject *args) {
    Slice data;
    if (!PyArg_ParseTuple(args, "y#", &data.data, &data.size))
        return NULL;
    thread_lock(&self->thread);
    front_effects(&self->thread.front, data.data, data.size);
    if (self->thread.front.replies.looked_at < self->thread.front.replies.stamped)
        thread_wake(&self->thread);
    thread_unlock(&self->thread);
    Py_RETURN_NONE;
}

static PyObject *ask_role(FrontObject *self, PyObject *Py_UNUSED(unused)) {
    thread_lock(&self->thread);
    front_ask_role(&self->thread.front);
    thread_wake(&self->thread);
    thread_unlock(&self->thread);
    Py_RETURN_NONE;
}

static PyObject *standing(FrontObject *self, PyObject *Py_UNUSED(unused)) {
    thread_lock(&self->thread);
    const Front *front = &self->thread.front;
    Replies replies = front->replies;
    uint64_t boundary = self->thread.boundary_told = front->boundary;
    bool role_refused = front->role_refused, broken = front->broken, slow = buffer_size(&front->slow) > 0;
    thread_unlock(&self->thread);
    return Py_BuildValue("(KKKKOOO)", boundary, replies.sent, replies.answered, replies.left,
                         role_refused ? Py_True : Py_False, broken ? Py_True : Py_False, slow ? Py_True : Py_False);
}

static PyObject *note_slow_from(FrontObject *self, PyObject *args) {
    long long slow_us;
    if (!PyArg_ParseTuple(args, "L", &slow_us))
        return NULL;
    thread_lock(&self->thread);
    self->thread.front.slow_us = slow_us;
    thread_unlock(&self->thread);
    Py_RETURN_NONE;
}

static PyObject *take_slow(FrontObject *self, PyObject *Py_UNUSED(unused)) {
    Buffer *slow = &self->thread.front.slow;
    thread_lock(&self->thread);
    PyObject *taken = PyBytes_FromStringAndSize(buffer_start(slow), (Py_ssize_t)buffer_size(slow));
    buffer_take(slow, buffer_size(slow));
    thread_unlock(&self->thread);
    return taken;
}

/* Without the lock: it is asked often, and a moment too early or too late does not matter. */
static PyObject *waiting_bytes(FrontObject *self, PyObject *Py_UNUSED(unused)) {
    return PyLong_FromSize_t(front_waiting_bytes(&self->thread.front));
}

static PyObject *counters(FrontObject *self, PyObject *Py_UNUSED(unused)) {
    const Front *front = &self->thread.front;
    return Py_BuildValue("(KKK)", front->commands, front->waited, front->waited_us);
}

/* -- clients ------------------------------------------------------------------------------------------------- */

/* Takes the lock if there is such a client; else NULL, with an exception. */
static Client *lock_client(FrontObject *self, unsigned long long id) {
    thread_lock(&self->thread);
    Client *client = client_find(&self->thread.front, id);
    if (client == NULL) {
        thread_unlock(&self->thread);
        PyErr_SetString(PyExc_KeyError, "no such client");
    }
    return client;
}

static PyObject *unlock(FrontObject *self) {
    thread_unlock(&self->thread);
    Py_RETURN_NONE;
}

static PyObject *close_client(FrontObject *self, PyObject *args) {
    unsigned long long id;
    Client *client = PyArg_ParseTuple(args, "K", &id) ? lock_client(self, id) : NULL;
    if (client == NULL)
        return NULL;
    thread_close_client(&self->thread, client);
    return unlock(self);
}

static PyObject *taken(FrontObject *self, PyObject *args) {
    unsigned long long id;
    Client *client = PyArg_ParseTuple(args, "K", &id) ? lock_client(self, id) : NULL;
    if (client == NULL)
        return NULL;
    uint64_t count = client->commands;
    const CommandSpec *last = client->last_command; /* the table only grows */
    uint64_t bytes_in = client->bytes_in, bytes_out = client->bytes_out;
    int64_t heard_us = client->heard_us;
    thread_unlock(&self->thread);
    return Py_BuildValue("(Ky#KKL)", count, last == NULL ? "" : last->name,
                         last == NULL ? 0 : (Py_ssize_t)last->name_size, bytes_in, bytes_out, heard_us);
}

static PyObject *receive(FrontObject *self, PyObject *args) {
    unsigned long long id;
    Slice data;
    Client *client = PyArg_ParseTuple(args, "Ky#", &id, &data.data, &data.size) ? lock_client(self, id) : NULL;
    if (client == NULL)
        return NULL;
    if (client->holder == LENT)
        client->holder = HERE;
    client->told = false;
    buffer_append(&client->in, data.data, data.size);
    front_take_commands(&self->thread.front, client);
    client_has_news(&self->thread.front, client);
    thread_wake(&self->thread);
    return unlock(self);
}

static PyObject *introduce(FrontObject *self, PyObject *args) {
    unsigned long long id;
    Slice greeting;
    Client *client = PyArg_ParseTuple(args, "Ky#", &id, &greeting.data, &greeting.size) ? lock_client(self, id) : NULL;
    if (client == NULL)
        return NULL;
    buffer_take(&client->greeting, buffer_size(&client->greeting));
    buffer_append(&client->greeting, greeting.data, greeting.size);
    return unlock(self);
}

static PyObject *choke(FrontObject *self, PyObject *args) {
    unsigned long long id;
    int choked;
    Client *client = PyArg_ParseTuple(args, "Kp", &id, &choked) ? lock_client(self, id) : NULL;
    if (client == NULL)
        return NULL;
    client->choked = choked;
    client_has_news(&self->thread.front, client);
    return unlock(self);
}

static PyObject *end_client(FrontObject *self, PyObject *args) {
    unsigned long long id;
    Client *client = PyArg_ParseTuple(args, "K", &id) ? lock_client(self, id) : NULL;
    if (client == NULL)
        return NULL;
    client->ended = true;
    front_take_commands(&self->thread.front, client);
    return unlock(self);
}

static PyObject *sweep(FrontObject *self, PyObject *Py_UNUSED(unused)) {
    thread_lock(&self->thread);
    front_sweep(&self->thread.front);
    thread_wake(&self->thread);
    return unlock(self);
}

static PyObject *lose_client(FrontObject *self, PyObject *args) {
    unsigned long long id;
    Slice in_doubt, try_again;
    if (!PyArg_ParseTuple(args, "Ky#y#", &id, &in_doubt.data, &in_doubt.size, &try_again.data, &try_again.size))
        return NULL;
    Client *client = lock_client(self, id);
    if (client == NULL)
        return NULL;
    front_lose_client(&self->thread.front, client, in_doubt, try_again);
    return unlock(self);
}

/* -- without a thread: bytes in, bytes out --------------------------------------------------------------------- */

static PyObject *hear_engine(FrontObject *self, PyObject *args) {
    Slice data;
    long long now_us;
    Front *front = &self->thread.front;
    if (!PyArg_ParseTuple(args, "y#L", &data.data, &data.size, &now_us))
        return NULL;
    thread_lock(&self->thread);
    char *room = buffer_room(&front->heard, data.size);
    front->broken = front->broken || room == NULL;
    if (room != NULL) {
        memcpy(room, data.data, data.size);
        front_heard(front, data.size, now_us);
    }
    return unlock(self);
}

/* What it has not read, once Python has it; else None. */
static PyObject *unread_of(Client *client) {
    if (client->holder != LENT || client->told)
        Py_RETURN_NONE;
    PyObject *unread = PyBytes_FromStringAndSize(buffer_start(&client->in), (Py_ssize_t)buffer_size(&client->in));
    if (unread != NULL) {
        buffer_take(&client->in, buffer_size(&client->in));
        client->told = true;
    }
    return unread;
}

static PyObject *turn(FrontObject *self, PyObject *args) {
    Front *front = &self->thread.front;
    Buffer batch = {0};
    long long now_us;
    PyObject *news = PyArg_ParseTuple(args, "L", &now_us) ? PyList_New(0) : NULL;
    if (news == NULL)
        return NULL;
    int failed = 0;
    thread_lock(&self->thread);
    front_release(front, now_us);
    for (Client *client; failed == 0 && (client = front_next_news(front)) != NULL;) {
        front_take_commands(front, client);
        if (buffer_size(&client->out) > 0 || (client->holder == LENT && !client->told))
            failed = append(news, Py_BuildValue("(Ky#N)", client->id, buffer_start(&client->out),
                                                (Py_ssize_t)buffer_size(&client->out), unread_of(client)));
        buffer_take(&client->out, buffer_size(&client->out));
    }
    front_flush(front, &batch, now_us);
    thread_unlock(&self->thread);
    PyObject *result = failed ? NULL : Py_BuildValue("(y#O)", buffer_start(&batch), (Py_ssize_t)buffer_size(&batch), news);
    Py_DECREF(news);
    buffer_free(&batch);
    return result;
}

/* -- with a thread ---------------------------------------------------------------------------------------------- */

static PyObject *start(FrontObject *self, PyObject *Py_UNUSED(unused)) {
    if (!thread_start(&self->thread))
        return PyErr_SetFromErrno(PyExc_OSError);
    return PyLong_FromLong(self->thread.wakes_python);
}

/* For "O&": the SSL in an object of Python's ssl module, or NULL for None. Since Python 3.7 it stands there. */
static int tls_in(PyObject *object, void *tls) {
    typedef struct {
        PyObject_HEAD
        PyObject *socket;
        void *ssl;
    } PySSLSocket;
    *(void **)tls = object == Py_None ? NULL : ((PySSLSocket *)object)->ssl;
    bool is_known = object == Py_None || (strcmp(Py_TYPE(object)->tp_name, "_ssl._SSLSocket") == 0 && has_tls &&
                                          tls_is_of(*(void **)tls, object));
    if (!is_known)
        PyErr_SetString(PyExc_TypeError, "no object of the ssl module");
    return is_known;
}

static PyObject *adopt(FrontObject *self, PyObject *args) {
    Wire wire = {-1, NULL};
    if (!PyArg_ParseTuple(args, "|iO&", &wire.socket, tls_in, &wire.tls))
        return NULL;
    thread_lock(&self->thread);
    Client *client = wire.socket < 0 ? client_open(&self->thread.front) : thread_adopt(&self->thread, wire);
    unsigned long long id = client == NULL ? 0 : client->id;
    thread_unlock(&self->thread);
    return client == NULL ? PyErr_NoMemory() : PyLong_FromUnsignedLongLong(id);
}

static PyObject *write_client(FrontObject *self, PyObject *args) {
    unsigned long long id;
    Py_buffer data; /* a huge reply is a bytearray */
    if (!PyArg_ParseTuple(args, "Ky*", &id, &data))
        return NULL;
    Client *client = lock_client(self, id);
    PyObject *done = NULL;
    if (client != NULL) {
        thread_write(&self->thread, client, data.buf, (size_t)data.len);
        done = unlock(self);
    }
    PyBuffer_Release(&data);
    return done;
}

static PyObject *has_unread(FrontObject *self, PyObject *args) {
    unsigned long long id;
    char first;
    Client *client = PyArg_ParseTuple(args, "K", &id) ? lock_client(self, id) : NULL;
    if (client == NULL)
        return NULL;
    bool has = buffer_size(&client->in) > 0 || recv(client->wire.socket, &first, 1, MSG_PEEK | MSG_DONTWAIT) > 0;
    thread_unlock(&self->thread);
    return PyBool_FromLong(has);
}

static PyObject *read_on(FrontObject *self, PyObject *args) {
    unsigned long long id;
    Client *client = PyArg_ParseTuple(args, "K", &id) ? lock_client(self, id) : NULL;
    if (client == NULL)
        return NULL;
    thread_read_on(&self->thread, client);
    return unlock(self);
}

static PyObject *finish(FrontObject *self, PyObject *args) {
    unsigned long long id;
    int at_once;
    Client *client = PyArg_ParseTuple(args, "Kp", &id, &at_once) ? lock_client(self, id) : NULL;
    if (client == NULL)
        return NULL;
    thread_finish(&self->thread, client, at_once);
    return unlock(self);
}

static PyObject *take_news(FrontObject *self, PyObject *Py_UNUSED(unused)) {
    DataThread *thread = &self->thread;
    PyObject *news = PyList_New(0);
    if (news == NULL)
        return NULL;
    int failed = 0;
    thread_lock(thread);
    uint64_t noted[NEWS_MAX];
    int count = thread_take_noted(thread, noted);
    for (int i = 0; failed == 0 && i < count; i++) {
        Client *client = client_find(&thread->front, noted[i]);
        if (client == NULL)
            continue;
        client->noted = false;
        failed = append(news, Py_BuildValue("(KNOOO)", client->id, unread_of(client),
                                            client->choked ? Py_True : Py_False, client->ended ? Py_True : Py_False,
                                            client->lost ? Py_True : Py_False));
    }
    thread_unlock(thread);
    if (failed)
        Py_CLEAR(news);
    return news;
}

/* -- the log: see cluster/node/lending.py --------------------------------------------------------- */

static bool take_peer(Log *log, PyObject *told) {
    Peer *peer = &log->peers[log->peers_count];
    if (log->peers_count == PEERS_MAX || !PyTuple_Check(told) ||
        !PyArg_ParseTuple(told, "iO&IKKKLLKKL", &peer->wire.socket, tls_in, &peer->wire.tls, &peer->stream, &peer->session, &peer->frames_said,
                          &peer->frames_heard, &peer->call_window, &peer->connection_window, &peer->match, &peer->round,
                          &peer->sent_us))
        return false;
    log->peers_count++;
    return true;
}


/* Before `lend_log`: of an encrypted log the key, else nothing. False: such a log cannot be lent. */
static PyObject *use_key(FrontObject *self, PyObject *args) {
    Slice key;
    Disk *disk = &self->thread.disk;
    if (!PyArg_ParseTuple(args, "y#I", &key.data, &key.size, &disk->seed))
        return NULL;
    seal_end(disk->seal); /* it has nothing to write now */
    disk->seal = key.size == SEAL_KEY_BYTES && can_seal ? seal_begin((const uint8_t *)key.data) : NULL;
    return PyBool_FromLong(key.size == 0 || disk->seal != NULL);
}

static PyObject *lend_log(FrontObject *self, PyObject *args) {
    Log log = {0};
    PyObject *peers;
    Slice series, effects;
    unsigned long long zeroed, boundary;
    int leads, file, tap;
    if (!PyArg_ParseTuple(args, "pKKKKLLLIKKKiO!iKIy#y#K", &leads, &log.term, &log.last, &log.committed, &log.round,
                          &log.heard_us, &log.heartbeat_us, &log.lease_us, &log.seed, &log.position, &zeroed, &log.segment_end, &file, &PyList_Type, &peers,
                          &tap, &log.proposed, &log.crc, &series.data, &series.size, &effects.data, &effects.size, &boundary))
        return NULL;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(peers); i++)
        if (!take_peer(&log, PyList_GET_ITEM(peers, i)))
            return PyErr_Occurred() ? NULL : PyErr_Format(PyExc_ValueError, "not %d peers", PEERS_MAX);
    if (series.size != sizeof log.series)
        return PyErr_Format(PyExc_ValueError, "a series of %zu bytes", series.size);
    memcpy(log.series, series.data, sizeof log.series);
    log.runs = true;
    log.leads = leads;
    log.has_room = self->thread.disk.seal != NULL;
    log_begin(&log);
    thread_lock(&self->thread);
    buffer_append(&log.effects, effects.data, effects.size);
    log_boundary(&log, boundary);
    self->thread.log = log;
    self->thread.tap = tap;
    disk_use(&self->thread.disk, file, log.position, zeroed, log.segment_end);
    thread_wake(&self->thread);
    thread_unlock(&self->thread);
    Py_RETURN_NONE;
}

static PyObject *told_peer(const Peer *peer) {
    return Py_BuildValue("(KKLKKLLKy#y#)", peer->match, peer->round, peer->sent_us, peer->frames_said, peer->frames_heard,
                         peer->call_window, peer->connection_window, peer->taken, buffer_start(&peer->in),
                         (Py_ssize_t)buffer_size(&peer->in), buffer_start(&peer->out), (Py_ssize_t)buffer_size(&peer->out));
}

/* What is durable since the last time; with `back` all the rest, too, and then the log is Python's. */
static PyObject *fetch_log(FrontObject *self, PyObject *args) {
    int back;
    long long now_us;
    DataThread *thread = &self->thread;
    Log *log = &thread->log;
    if (!PyArg_ParseTuple(args, "pL", &back, &now_us))
        return NULL;
    thread_lock(thread);
    if (back)
        log_end(log, now_us); /* first: its heartbeat goes back with what is unsent */
    PyObject *peers = PyList_New(0);
    int failed = peers == NULL ? -1 : 0;
    for (int i = 0; failed == 0 && i < log->peers_count; i++)
        failed = append(peers, told_peer(&log->peers[i]));
    const char *records = buffer_start(&log->records);
    Slice rest = back ? log_unwritten(log) : (Slice){"", 0};
    Py_ssize_t effects_size = back ? (Py_ssize_t)buffer_size(&log->effects) : 0;
    uint64_t batches, write_us;
    disk_count(&thread->disk, &batches, &write_us);
    uint64_t boundary = log->boundaries_count > 0 ? log->boundaries[log->boundaries_count - 1] : 0;
    PyObject *told = failed ? NULL
                            : Py_BuildValue("(zKKLKy#y#y#KKIy#KKKKO)", log->is_stuck ? "a large entry" : log->stops, log->committed, log->round,
                                            log->heard_us, log->position, records, (Py_ssize_t)log->durable, rest.data, (Py_ssize_t)rest.size,
                                            buffer_start(&log->effects), effects_size,
                                            log->proposed + buffer_size(&log->effects), boundary, log->crc,
                                            buffer_start(&log->passed), (Py_ssize_t)buffer_size(&log->passed), log->bytes_said,
                                            log->bytes_heard, batches, write_us, peers);
    Py_XDECREF(peers);
    if (told != NULL) {
        buffer_take(&log->records, log->durable);
        buffer_take(&log->passed, buffer_size(&log->passed));
        log->position += log->durable;
        log->writing -= log->durable;
        log->durable = 0;
        log->fetched = log->committed;
        log->bytes_said = log->bytes_heard = 0;
        log->fetched_us = now_us;
        if (log->committed_offset >= thread->wanted)
            thread->wanted = UINT64_MAX;
    }
    if (told != NULL && back)
        thread_return_log(thread);
    thread_unlock(thread);
    return told;
}

/* Asked without the lock: whoever hears no is woken again. */
static PyObject *log_calls(FrontObject *self, PyObject *now_us) {
    return PyBool_FromLong(thread_log_calls(&self->thread, PyLong_AsLongLong(now_us)));
}

static PyObject *log_lease(FrontObject *self, PyObject *Py_UNUSED(unused)) {
    return PyLong_FromLongLong(self->thread.log.lease_until_us);
}

/* As `is_clean` in shard/uncommitted.py, of the effects that we read in its place. */
static PyObject *is_clean(FrontObject *self, PyObject *args) {
    Slice key;
    unsigned long long offset;
    if (!PyArg_ParseTuple(args, "y#K", &key.data, &key.size, &offset))
        return NULL;
    thread_lock(&self->thread);
    const Uncommitted *uncommitted = &self->thread.front.uncommitted;
    bool clean = offset <= uncommitted->tapped && uncommitted_is_clean(uncommitted, key_hash(key.data, key.size));
    thread_unlock(&self->thread);
    return PyBool_FromLong(clean);
}

static PyObject *let_disk_go(FrontObject *self, PyObject *Py_UNUSED(unused)) {
    uint64_t zeroed;
    int error;
    Py_BEGIN_ALLOW_THREADS
    error = disk_let_go(&self->thread.disk, &zeroed);
    Py_END_ALLOW_THREADS
    errno = error;
    return error ? PyErr_SetFromErrno(PyExc_OSError) : PyLong_FromUnsignedLongLong(zeroed);
}

/* Without a thread: what has come for the log, from a peer or (-1) from the engine. */
static PyObject *hear_for_log(FrontObject *self, PyObject *args) {
    int peer;
    Slice data;
    long long now_us;
    Log *log = &self->thread.log;
    if (!PyArg_ParseTuple(args, "iy#L", &peer, &data.data, &data.size, &now_us))
        return NULL;
    thread_lock(&self->thread);
    if (peer >= 0 && peer < log->peers_count) {
        buffer_append(&log->peers[peer].in, data.data, data.size);
        log_hear(log, &log->peers[peer], now_us);
    } else if (log->leads) {
        buffer_append(&log->effects, data.data, data.size);
        front_effects(&self->thread.front, data.data, data.size);
    }
    return unlock(self);
}

/* … and what is to be written (where, what) and said. `written`: what was to be written the last time is durable. */
static PyObject *turn_log(FrontObject *self, PyObject *args) {
    int written;
    long long now_us;
    Slice batch = {"", 0};
    uint64_t position = 0;
    Log *log = &self->thread.log;
    if (!PyArg_ParseTuple(args, "pL", &written, &now_us))
        return NULL;
    thread_lock(&self->thread);
    if (written)
        log_written(log);
    thread_turn_log(&self->thread, now_us);
    if (log->stops == NULL)
        log_write(log, &batch, &position);
    int64_t due_us = log_due_us(log);
    PyObject *said = PyList_New(0);
    int failed = said == NULL ? -1 : 0;
    for (int i = 0; failed == 0 && i < log->peers_count; i++) {
        Buffer *out = &log->peers[i].out;
        failed = append(said, PyBytes_FromStringAndSize(buffer_start(out), (Py_ssize_t)buffer_size(out)));
        buffer_take(out, buffer_size(out));
    }
    thread_unlock(&self->thread);
    PyObject *result = failed ? NULL : Py_BuildValue("(Ky#OL)", position, batch.data, (Py_ssize_t)batch.size, said, due_us);
    Py_XDECREF(said);
    return result;
}

static PyObject *say_to_peer(FrontObject *self, PyObject *args) {
    int peer;
    Slice message;
    if (!PyArg_ParseTuple(args, "iy#", &peer, &message.data, &message.size))
        return NULL;
    thread_lock(&self->thread);
    if (peer >= 0 && peer < self->thread.log.peers_count)
        log_say(&self->thread.log, &self->thread.log.peers[peer], message);
    thread_wake(&self->thread);
    return unlock(self);
}

static PyObject *note_boundary(FrontObject *self, PyObject *args) {
    unsigned long long boundary;
    if (!PyArg_ParseTuple(args, "K", &boundary))
        return NULL;
    thread_lock(&self->thread);
    log_boundary(&self->thread.log, boundary);
    self->thread.wanted = boundary;
    thread_wake(&self->thread);
    return unlock(self);
}

static PyMethodDef front_methods[] = {
    {"learn", (PyCFunction)learn, METH_VARARGS, "A command of the engine. False: there are too many."},
    {"own", (PyCFunction)own, METH_VARARGS, "The slots that commands are taken for, a bit each."},
    {"reset", (PyCFunction)reset, METH_VARARGS, "The engine was promoted at this offset: all before is committed."},
    {"serve", (PyCFunction)serve, METH_VARARGS, "It has a new connection; with a thread: this descriptor."},
    {"hold", (PyCFunction)hold, METH_VARARGS, "Whether no commands are taken for now."},
    {"lose", (PyCFunction)lose, METH_VARARGS, "The term is over: what to say to who waits."},
    {"advance", (PyCFunction)advance, METH_VARARGS, "Committed offset, end of the lease, replies proven."},
    {"effects", (PyCFunction)effects, METH_VARARGS, "The next bytes of the stream of effects."},
    {"ask_role", (PyCFunction)ask_role, METH_NOARGS, "Learn the engine's offset."},
    {"standing", (PyCFunction)standing, METH_NOARGS, "See `Standing` in express.py."},
    {"note_slow_from", (PyCFunction)note_slow_from, METH_VARARGS, "From how many microseconds a batch is slow."},
    {"take_slow", (PyCFunction)take_slow, METH_NOARGS, "Commands over which the engine has taken long: client, size, bytes."},
    {"waiting_bytes", (PyCFunction)waiting_bytes, METH_NOARGS, "Of replies that have not left."},
    {"counters", (PyCFunction)counters, METH_NOARGS, "Commands; replies that waited, and how long in all."},
    {"close", (PyCFunction)close_client, METH_VARARGS, "It has gone."},
    {"receive", (PyCFunction)receive, METH_VARARGS, "Take these bytes of a client, and from now on its others."},
    {"introduce", (PyCFunction)introduce, METH_VARARGS, "What makes the engine take us for this client."},
    {"choke", (PyCFunction)choke, METH_VARARGS, "It does not take its replies, or takes them again."},
    {"end", (PyCFunction)end_client, METH_VARARGS, "It will send no more."},
    {"taken", (PyCFunction)taken, METH_VARARGS, "Its commands taken here, the last one; with a thread: bytes in, out, when it was heard."},
    {"sweep", (PyCFunction)sweep, METH_NOARGS, "Lend clients of whom half a command has come."},
    {"lose_client", (PyCFunction)lose_client, METH_VARARGS, "As `lose`, for one."},
    {"hear_engine", (PyCFunction)hear_engine, METH_VARARGS, "What the engine has said, heard at that time."},
    {"turn", (PyCFunction)turn, METH_VARARGS, "(for the engine, [(client, replies, unread bytes if it is lent)])."},
    {"start", (PyCFunction)start, METH_NOARGS, "The thread. Returns what becomes readable when there are news."},
    {"adopt", (PyCFunction)adopt, METH_VARARGS, "A new client, which is lent; with a thread: its socket, which is the thread's from now on."},
    {"write", (PyCFunction)write_client, METH_VARARGS, "Send it this, behind what waits."},
    {"has_unread", (PyCFunction)has_unread, METH_VARARGS, "Whether it has sent bytes that Python has not got."},
    {"read_on", (PyCFunction)read_on, METH_VARARGS, "Python wants more of its bytes."},
    {"finish", (PyCFunction)finish, METH_VARARGS, "End the connection, at once or when all is sent."},
    {"lend_log", (PyCFunction)lend_log, METH_VARARGS, "One term of the log, from now on."},
    {"fetch_log", (PyCFunction)fetch_log, METH_VARARGS, "What has become of it; (True, …) takes it back."},
    {"hear_for_log", (PyCFunction)hear_for_log, METH_VARARGS, "From a peer, or -1: the engine; and the time."},
    {"turn_log", (PyCFunction)turn_log, METH_VARARGS, "(Where to write, what, [what to say to each peer], when the next turn is due)."},
    {"say_to_peer", (PyCFunction)say_to_peer, METH_VARARGS, "A message that has nothing to do with the log."},
    {"use_key", (PyCFunction)use_key, METH_VARARGS, "Of an encrypted log, and its segment's seed; before it is lent."},
    {"log_calls", (PyCFunction)log_calls, METH_O, "Whether somebody has to fetch, at this time."},
    {"log_lease", (PyCFunction)log_lease, METH_NOARGS, "Until when it lasts."},
    {"is_clean", (PyCFunction)is_clean, METH_VARARGS, "Is every change of this key before that offset committed?"},
    {"let_disk_go", (PyCFunction)let_disk_go, METH_NOARGS, "Wait until nothing is written for it any more."},
    {"note_boundary", (PyCFunction)note_boundary, METH_VARARGS, "Commands end there; to be told when that is committed."},
    {"take_news", (PyCFunction)take_news, METH_NOARGS, "[(client, unread bytes if it is lent, choked, ended, lost)]."},
    {0},
};

static PyTypeObject FrontType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "azimuth.cluster.native._native.Front",
    .tp_basicsize = sizeof(FrontObject),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_doc = "The common path of clients' commands: see front.h and thread.h.",
    .tp_new = PyType_GenericNew,
    .tp_init = (initproc)front_object_init,
    .tp_dealloc = (destructor)front_object_free,
    .tp_methods = front_methods,
};

static PyObject *slot_of_key(PyObject *Py_UNUSED(module), PyObject *args) {
    Slice key;
    return PyArg_ParseTuple(args, "y#", &key.data, &key.size) ? PyLong_FromLong(key_slot(key.data, key.size)) : NULL;
}

/* For tests: what the disk's thread does to a batch. */
static PyObject *sealed(PyObject *Py_UNUSED(unused), PyObject *args) {
    Slice key, records;
    unsigned int seed;
    if (!PyArg_ParseTuple(args, "y#Iy#", &key.data, &key.size, &seed, &records.data, &records.size))
        return NULL;
    Seal *seal = can_seal && key.size == SEAL_KEY_BYTES ? seal_begin((const uint8_t *)key.data) : NULL;
    PyObject *copy = PyBytes_FromStringAndSize(records.data, (Py_ssize_t)records.size);
    if (copy != NULL && (seal == NULL || !seal_batch(seal, PyBytes_AS_STRING(copy), records.size, seed))) {
        Py_DECREF(copy);
        copy = Py_NewRef(Py_None);
    }
    seal_end(seal);
    return copy;
}

static PyMethodDef functions[] = {
    {"sealed", sealed, METH_VARARGS, "A batch for an encrypted log: key, seed, records. None: there is no cipher."},
    {"key_slot", slot_of_key, METH_VARARGS, "The slot of a key, as cluster/shard/slots.py has it."},
    {0},
};

static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT,
    .m_name = "_native",
    .m_doc = "The common path of clients' commands, in C.",
    .m_size = 0,
    .m_methods = functions,
};

PyMODINIT_FUNC PyInit__native(void) {
    crc32c_prepare();
    can_seal = seal_prepare();
    has_tls = tls_prepare();
    PyObject *made = PyModule_Create(&module);
    if (made != NULL && (PyModule_AddType(made, &FrontType) < 0 || PyModule_AddIntConstant(made, "has_tls", has_tls) < 0))
        Py_CLEAR(made);
    return made;
}
