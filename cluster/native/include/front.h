/* The native path for client commands, without I/O. Its inputs are bytes from clients, the engine's replies and its
   effects; its outputs are bytes for clients and the engine. The data thread (thread.c) and Python (binding.py)
   drive the same object.

   For a simple command it does the work of front/session/session.py, front/engine/lane.py and shard/gate.py: look
   the command up, check that this node serves its slot, send it to the engine with ROLE after each batch, split the
   replies, and release each reply once nothing that it shows can be lost. Those files explain the rules.

   Only one side, C or Python, owns a client's input at a time. At the first command that the native path cannot
   handle, the client waits until its earlier replies are released and is then handed off to Python. Python returns
   the client when it has nothing in flight for it and no special state, such as a transaction or WATCH. */

#pragma once

#include "tls.h"
#include "uncommitted.h"

enum {
    INFLIGHT_MAX = 1024,          /* commands per client */
    BATCH_COMMANDS_MAX = 64,      /* between two ROLE commands */
    BATCH_BYTES_MAX = 1 << 20,
    SLOW_BYTES_MAX = 64 << 10,
    HUGE_BYTES = 1 << 20,         /* a reply of this size is passed on without copying */
    GATHERED_BYTES_MAX = 64 << 20 /* of unsent commands or unreleased replies; beyond it, commands go to Python */
};

typedef enum {
    HERE,    /* the native path handles the client's commands */
    LEAVING, /* the next command is for Python, but earlier replies are pending */
    HANDED_OFF,    /* Python handles the client's commands */
} Holder;

typedef struct {
    uint64_t id;
    Holder holder;
    uint32_t inflight; /* unanswered commands */
    uint64_t commands; /* total accepted */
    const CommandSpec *last_command;
    bool backpressured;       /* the client does not read its replies, so no more commands are accepted */
    bool ended;        /* the client has sent EOF */
    bool gone;         /* closed and without buffers; kept only while commands are in flight */
    bool has_events;     /* queued in `with_events`: has replies to send or must be handed off */
    Buffer input; /* starts with the first command that was not accepted */
    Buffer out; /* unsent replies */
    Buffer greeting; /* the command that switches the engine connection to this client's user and RESP version */
    bool python_notified;         /* Python knows of the handoff and has not asked for more input */
    /* Used by the data thread: */
    Wire wire;
    uint32_t interest; /* the events registered with epoll */
    uint64_t bytes_in, bytes_out;
    int64_t received_us; /* when data last arrived */
    bool noted;        /* queued in `noted` for Python */
    bool may_block;    /* may be blocked in the engine, on one of Python's connections */
    bool closing;      /* close once all replies are sent */
    bool lost;         /* the connection is gone, and Python must be notified */
} Client;

typedef struct {
    Client *client; /* NULL for the reply to an internal ROLE or greeting */
    bool greets;    /* the reply to a greeting */
    uint64_t key;   /* key hash for a single-key read by a client with nothing else in flight; otherwise 0 */
    uint64_t offset;
    int64_t answered_us;
    uint64_t position; /* offset in the stream of all replies on this engine connection */
    size_t size;
    size_t command_start, command_size; /* the command's location in the batch sent to the engine */
    bool writes, has_left;
} Reply;

/* Replies in command order. The counters number replies from the start of the engine connection: left <= checked
   <= stamped <= answered <= sent. */
typedef struct {
    Buffer queue;       /* `Reply` items, starting at number `left` */
    uint64_t left;      /* all earlier replies have been released */
    uint64_t checked; /* all earlier replies were checked for out-of-order release */
    uint64_t stamped;   /* all earlier replies have their replication offset */
    uint64_t answered;  /* all earlier replies have arrived from the engine */
    uint64_t sent;
    uint64_t last_write; /* the value of `sent` after the newest command that may write */
} Replies;

typedef struct {
    CommandTable table;
    uint8_t slots[16384 / 8];  /* bitmap of the slots served */
    size_t command_bytes_max; /* larger commands go to Python */
    bool serves, held;        /* while `held`, no commands are accepted */
    bool broken; /* an unexpected reply, or out of memory: the engine connection must be closed */
    /* To the engine */
    Buffer gathered; /* the next batch */
    int commands_gathered; /* since the last ROLE in the batch */
    size_t bytes_gathered;
    int roles_gathered, roles_awaited;
    Buffer greeting; /* the last greeting queued, which applies to the commands queued next */
    /* For SLOWLOG: `last_batch` is the last batch sent, which starts at reply number `batch`. The engine has worked on its
       current part since `works_since_us`. If a part takes `slow_us` or longer, its commands are added to `slow`,
       each after its client id and size. */
    Buffer last_batch, slow;
    uint64_t batch, batch_gathered; /* the first reply number of the last batch and of the next one */
    int64_t works_since_us, slow_us;
    /* From the engine */
    Buffer received; /* starts at the first unreleased reply */
    uint64_t received_before; /* bytes already removed from `received` */
    ReplyScan scan;
    Replies replies;
    /* The gate */
    Uncommitted uncommitted;
    uint64_t boundary;        /* the highest offset that ROLE reported */
    bool role_refused;        /* ROLE failed, and Python must retry it shortly */
    int64_t lease_until_us;
    uint64_t proven; /* the number of replies that preceded a ReadIndex round confirmed by a quorum */
    uint64_t commands, waited, waited_us; /* totals since start */
    Client **clients; /* indexed by the low 32 bits of the id; the high bits differ each time an index is reused */
    uint32_t clients_capacity;
    Buffer with_events; /* FIFO queue of client ids */
} Front;

Client *client_find(const Front *front, uint64_t id); /* returns NULL if the client is closed */
/* Hand the client off to Python as soon as its pending replies are released. */
void client_hand_off(Front *front, Client *client);
/* Queue the client in `with_events`, unless it is queued already. */
void client_has_events(Front *front, Client *client);
Client *client_next(const Front *front, Buffer *ids); /* pops ids until one is an open client; NULL if none is */
Client *front_next_event(Front *front); /* pops a client from `with_events`; NULL if there is none */
/* Queues the commands in the client's `input` for the engine */
void front_take_commands(Front *front, Client *client);

/* Append the next batch of commands to `out`. Returns false if there is none, or the previous one is unanswered. */
bool front_flush(Front *front, Buffer *out, int64_t now_us);
/* Queue a ROLE command to get the engine's offset, unless a batch is already queued or in flight. */
void front_ask_role(Front *front);
void front_on_replies(Front *front, int64_t now_us); /* processes new replies that were appended to `received` */
void front_effects(Front *front, const char *data, size_t size);
/* Release the replies that the gate allows. `now_us` must have been read after those replies arrived. */
void front_release(Front *front, int64_t now_us);
/* Fail the commands in flight: possible writes get `in_doubt`, the others `try_again`. Applies to the client `only`,
   or to all clients if that is NULL. */
void front_lose_replies(Front *front, const Client *only, Slice in_doubt, Slice try_again);
