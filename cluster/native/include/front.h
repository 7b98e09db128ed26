/* The common path of clients' commands, without I/O: bytes of clients, of the engine and of its effects come in,
   bytes for both go out. The thread (thread.c) and Python (binding.py) drive the same object.

   It does what front/session/session.py, lane.py and gate.py do for a plain command: find out what it is and whether its slot
   is ours, send it to the engine with ROLE behind each batch, split the replies, and let each out when nothing it
   shows can be lost any more. Those files say why; the rules are not repeated here.

   A client's bytes are with one side only. At any command that is not common its client is held until the replies
   before have left, and then lent to Python, which gives it back when nothing of its own is left there. */

#pragma once

#include "tls.h"
#include "uncommitted.h"

enum {
    INFLIGHT_MAX = 1024,          /* of one client */
    BATCH_COMMANDS_MAX = 64,      /* between two ROLEs */
    BATCH_BYTES_MAX = 1 << 20,
    SLOW_BYTES_MAX = 64 << 10,
    HUGE_BYTES = 1 << 20,         /* of a reply */
    GATHERED_BYTES_MAX = 64 << 20 /* for the engine, or back from it and not let out: then Python says what holds */
};

typedef enum {
    HERE,    /* we take its commands */
    LEAVING, /* the next one is Python's; replies to those before are on their way */
    HANDED_OFF,    /* Python has it */
} Holder;

typedef struct {
    uint64_t id;
    Holder holder;
    uint32_t inflight; /* commands of its that have not been answered */
    uint64_t commands; /* taken so far */
    const CommandSpec *last_command;
    bool backpressured;       /* it does not take its replies: no more of its commands are taken */
    bool ended;        /* it has said that it will send no more */
    bool gone;         /* it has no buffers any more, and is kept only while something is in flight */
    bool has_news;     /* in the list of those with replies to send, or to be lent */
    Buffer input; /* begins with the first command that was not taken */
    Buffer out; /* replies that it has not been sent */
    Buffer greeting; /* makes the engine take us for it: its user, its version of RESP */
    bool told;         /* Python knows that it has it, and has not asked for more of its bytes */
    /* The thread's: */
    Wire wire;
    uint32_t interest; /* what epoll was told */
    uint64_t bytes_in, bytes_out;
    int64_t heard_us; /* when something last came */
    bool noted;        /* in the queue of clients with news for Python */
    bool may_block;    /* in the engine, on a connection of Python's */
    bool closing;      /* as soon as all is sent */
    bool lost;         /* the connection is gone, and Python has to hear of it */
} Client;

typedef struct {
    Client *client; /* NULL: it is the answer to our own ROLE … */
    bool greets;    /* … or to a greeting */
    uint64_t key;   /* of the one key that it reads, for a client that had nothing else in flight; else 0 */
    uint64_t offset;
    int64_t answered_us;
    uint64_t position; /* in all that the engine ever said here */
    size_t size;
    size_t said, said_size; /* the command, in the batch that the engine was sent */
    bool writes, has_left;
} Reply;

/* Replies in the order of the commands. Each of these counts from the beginning of service:
   left <= looked_at <= stamped <= answered <= sent. */
typedef struct {
    Buffer queue;       /* of `Reply`, from `left` on */
    uint64_t left;      /* every one before has left */
    uint64_t looked_at; /* … was looked at, whether it may leave before those in front of it */
    uint64_t stamped;   /* … has its offset */
    uint64_t answered;  /* … has come from the engine */
    uint64_t sent;
    uint64_t last_write; /* `sent` behind the newest command that may write */
} Replies;

typedef struct {
    CommandTable table;
    uint8_t slots[16384 / 8];  /* that we take commands for */
    size_t command_bytes_max; /* a larger one is Python's */
    bool serves, held;        /* `held`: no commands are taken for now */
    bool broken; /* the engine replied without a command, or memory ran out: the connection has to go */
    /* To the engine */
    Buffer gathered; /* the next batch */
    int commands_gathered; /* since the last ROLE in it */
    size_t bytes_gathered;
    int roles_gathered, roles_awaited;
    Buffer greeting; /* the last one: the client that the engine will take us for behind all that was gathered */
    /* What it was sent last, from the reply `batch` on, and since when it works on that. It takes long over a command now
       and then: `slow` has these, each behind its client and its size, for SLOWLOG */
    Buffer said, slow;
    uint64_t batch, batch_gathered; /* … and the next one */
    int64_t works_since_us, slow_us;
    /* From the engine */
    Buffer heard; /* from the first reply that has not left */
    uint64_t heard_before; /* bytes that are not in `heard` any more */
    ReplyScan scan;
    Replies replies;
    /* The gate */
    Uncommitted uncommitted;
    uint64_t boundary;        /* the newest offset that ROLE told */
    bool role_refused;        /* Python has to ask again, a little later */
    int64_t lease_until_us;
    uint64_t proven; /* so many replies came before a round that a quorum has confirmed */
    uint64_t commands, waited, waited_us; /* ever */
    Client **clients; /* by the lower half of their ids; the upper half differs for each client of a place */
    uint32_t clients_capacity;
    Buffer with_events; /* a queue of ids: the client that has waited longest is served first */
} Front;

Client *client_find(const Front *front, uint64_t id); /* NULL: it has gone */
void client_hand_off(Front *front, Client *client);
void client_has_events(Front *front, Client *client);
Client *client_next(const Front *front, Buffer *ids); /* takes the first one that has not gone; or NULL */
Client *front_next_event(Front *front); /* away from the list; NULL: there is no more */
void front_take_commands(Front *front, Client *client); /* from its `input` */

/* A batch for the engine is moved to `out`; nothing while it has not answered the one before. */
bool front_flush(Front *front, Buffer *out, int64_t now_us);
void front_ask_role(Front *front);
void front_heard(Front *front, int64_t now_us); /* the engine has said more, which is in `heard` */
void front_effects(Front *front, const char *data, size_t size);
/* Let out what may leave at `now_us`: a time when all that was heard had been heard. */
void front_release(Front *front, int64_t now_us);
/* What is in flight is answered: with `in_doubt` what may have written, else with `try_again`. NULL: of all. */
void front_lose_replies(Front *front, const Client *only, Slice in_doubt, Slice try_again);
