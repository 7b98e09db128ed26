/* A model of slot moves (cluster/slot_moves/) and of a shard's removal (cluster/node/shard_changes.py).
 *
 * Three shards pass on one slot with one key, whose value is a counter; 0 means that the key does not exist.
 * Spin tries every order of the steps below, within the bounds that test_slot_moves.py sets. The properties
 * are at the end of the file.
 *
 * Raft is assumed to be correct. A command executes and commits in one step, some time after its admission. A
 * change of the slot record is proposed in one step and commits in another. Left out: replicas, routers, lost
 * logs, eviction, and commands with two keys.
 */

/* The guards. The test disables each in turn, and expects a violation. */
#define OFFER_WAITS_FOR_CLEANUP 1
#define OFFER_WAITS_FOR_EARLIER_MOVE 2
#define OWNER_REFUSES_OFFER 3
#define WRITTEN_KEY_IS_SENT_AGAIN 4
#define PIECE_NAMES_ITS_MOVE 5
#define DUPLICATE_PIECE_IS_IGNORED 6
#define PIECE_AFTER_GAP_IS_IGNORED 7
#define NEW_PRIMARY_REFUSES_PIECES 8
#define FLUSH_AT_SOURCE_ENDS_MOVE 9
#define WRITE_AT_TARGET_ENDS_MOVE 10
#define EXPIRY_OF_LARGE_KEY_ENDS_MOVE 11
#define COPY_IS_VERIFIED 12
#define SOURCE_HOLDS_WRITES 13
#define SOURCE_HOLDS_SCRIPTS_AND_FLUSHES 14
#define SOURCE_WAITS_FOR_FENCE 15
#define TARGET_WAITS_FOR_FENCE 16
#define SEAL_HOLDS_SCRIPTS_AND_FLUSHES 17
#define NEW_PRIMARY_IS_SEALED 18
#define DECISION_WAITS_FOR_LAST_ANSWER 19
#define PROPOSED_DECISION_IS_FINAL 20
#define OUTCOME_WAITS_FOR_END_OF_MOVE 21
#define OUTCOME_WAITS_FOR_ENTRY_OF_TERM 22
#define OUTCOME_NEEDS_TERM_OF_MOVE 23
#define OUTCOME_NAMES_ITS_MOVE 24
#define END_WAITS_FOR_CLAIM 25
#define CLEANUP_WAITS_FOR_COMMIT 26
#define CLOSED_SHARD_GETS_NO_OFFER 27
#define OFFER_PASSES_ON_CLOSED_SHARD 28
#define CLOSING_ENDS_MOVE 29
#define REMOVAL_WAITS_FOR_OWNER 30

#define SHARDS 3
#define LEAVING_SHARD 2
#define MOVES_MAX 4
#define DELAYED_MAX 2
#define DAMAGED_VALUE 100

mtype = { OFFERING, COPYING, VERIFIED, HOLDING, SEALING, DECIDING }; /* phases of the source */
mtype = { OFFER, VALUE, EFFECTS, OUTCOME };                          /* messages; the middle two are pieces */
mtype = { WRITE, SCRIPT, FLUSH };                                    /* a script does not declare the key */
mtype = { SCANNING, DELETED };                                       /* phases of a cleanup */

typedef Record {
    byte epoch;    /* the number of times that the slot has changed its owner */
    byte incoming; /* a move's number, or 0 */
    bool has_leftovers;
    bool has_closed /* this shard never gives the slot to LEAVING_SHARD */
}

typedef Message {
    mtype kind;
    byte move;
    byte number;  /* of a piece */
    byte content; /* a value, a number of increments, an epoch, or in an offer `has_closed` */
    bool seals
}

typedef Shard {
    byte value;
    Record log;
    Record proposal;
    bool is_changing;
    bool is_proposal_of_former_primary;
    byte proposed_owner;
    Message inbox; /* a new message replaces this one, which is then lost */

    /* The remaining fields are in the primary's memory. */
    byte known_epoch;
    mtype command; /* admitted, but not yet executed */
    bool was_served;
    mtype cleanup;

    mtype phase;
    byte outgoing;
    byte target;
    byte sent; /* the offer is request 1, and the pieces follow */
    byte answered;
    byte unsent_writes;
    bool had_closed;

    byte received; /* 0 if this primary refuses pieces */
    bool is_sealed
}

Shard shards[SHARDS];
Message delayed[DELAYED_MAX];
byte delayed_to[DELAYED_MAX];
byte source_of[MOVES_MAX + 1]; /* by move */
byte owner_in[MOVES_MAX + 1];  /* by epoch */
byte newest_epoch, moves;
byte acknowledged = 1; /* the value that clients must read */
bool is_large;         /* the key's effects are forwarded, instead of its value */
bool may_remove, is_removed; /* a removed shard may keep running, but gets no offers or questions */

/* The last deposed primary, which may not have noticed that. */
byte deposed_shard = SHARDS, deposed_epoch, deposed_outgoing, moves_before_election;

/* An event is a client's command, a change of primary, a delayed message, an early expiry, a damaged copy or a
 * released pause. Lost messages and cancelled moves are not limited. */
byte events_left;
hidden byte disabled_guard, moves_max, has_removal, shards_used;

#define on(guard) (disabled_guard != guard)
#define require(guard, condition) (!on(guard) || (condition))
#define me shards[id]
#define sender shards[source_of[me.inbox.move]]
#define asked shards[source_of[me.log.incoming]]
#define is_deleted(shard) (is_removed && shard == LEAVING_SHARD)
#define is_known_owner (owner_in[me.known_epoch] == id)
#define is_unclaimed (is_known_owner && me.known_epoch > me.log.epoch)
#define serves (is_known_owner && !is_unclaimed)
#define is_paused (me.phase == HOLDING || me.phase == SEALING || me.phase == DECIDING)
#define has_piece (me.inbox.kind == VALUE || me.inbox.kind == EFFECTS)
/* A new primary's first commit discards the proposal of the former one. */
#define can_commit (!me.is_proposal_of_former_primary)

inline set_message(message, new_kind, new_move, new_number, new_content, new_seals) {
    message.kind = new_kind; message.move = new_move; message.number = new_number;
    message.content = new_content; message.seals = new_seals
}

inline copy_message(to, from) { set_message(to, from.kind, from.move, from.number, from.content, from.seals) }

inline clear_message(cleared) { set_message(cleared, 0, 0, 0, 0, false) }

inline copy_record(to, from) {
    to.epoch = from.epoch; to.incoming = from.incoming;
    to.has_leftovers = from.has_leftovers; to.has_closed = from.has_closed
}

inline learn(new_epoch) { me.known_epoch = (new_epoch > me.known_epoch -> new_epoch : me.known_epoch) }

/* -- The source -- */

#define may_offer(to) (moves < moves_max && to < shards_used && can_commit && serves && !me.phase && !is_deleted(to) && \
    require(CLOSED_SHARD_GETS_NO_OFFER, !(me.log.has_closed && to == LEAVING_SHARD)))

inline offer(to) {
    moves++; source_of[moves] = id;
    me.phase = OFFERING; me.outgoing = moves; me.target = to; me.sent = 1; me.had_closed = me.log.has_closed;
    set_message(shards[to].inbox, OFFER, moves, 1, me.had_closed && on(OFFER_PASSES_ON_CLOSED_SHARD), false)
}

inline send_piece(piece_kind, piece_content) {
    me.sent++;
    set_message(shards[me.target].inbox, piece_kind, me.outgoing, me.sent, piece_content, me.phase == SEALING);
    me.unsent_writes = 0
}

inline send_changes() {
    if
    :: me.unsent_writes && !is_large -> send_piece(VALUE, me.value)
    :: else -> send_piece(EFFECTS, me.unsent_writes)
    fi
}

inline end_outgoing_move() {
    me.phase = 0; me.outgoing = 0; me.target = 0; me.sent = 0; me.answered = 0; me.unsent_writes = 0;
    me.had_closed = false
}

/* -- The target -- */

/* The source may act on an answer at any later time or never, which stands for a delayed or lost answer. */
inline answer() {
    if
    :: sender.outgoing == me.inbox.move && me.inbox.number > sender.answered -> sender.answered = me.inbox.number
    :: else
    fi;
    clear_message(me.inbox)
}

inline receive_piece() {
    if
    :: me.log.incoming && me.received && require(PIECE_NAMES_ITS_MOVE, me.log.incoming == me.inbox.move) &&
       require(PIECE_AFTER_GAP_IS_IGNORED, me.inbox.number <= me.received + 1) ->
        if
        :: require(DUPLICATE_PIECE_IS_IGNORED, me.inbox.number > me.received) ->
            me.value = (me.inbox.kind == VALUE -> me.inbox.content : me.value + me.inbox.content);
            me.received = me.inbox.number; me.is_sealed = me.inbox.seals
        :: else
        fi;
        answer()
    :: else -> clear_message(me.inbox)
    fi
}

inline end_incoming_move() {
    me.is_changing = true; me.proposal.incoming = 0;
    me.proposal.has_leftovers = me.log.has_leftovers || !is_known_owner;
    me.received = 0
}

/* -- Clients -- */

#define may_admit (events_left && !me.command && can_commit)
#define may_admit_without_key (may_admit && require(SOURCE_HOLDS_SCRIPTS_AND_FLUSHES, !is_paused) && \
    require(SEAL_HOLDS_SCRIPTS_AND_FLUSHES, !me.is_sealed) && (serves || me.log.incoming))

inline admit(new_command) { events_left--; me.command = new_command; me.was_served = serves }

inline execute() {
    if
    :: me.was_served || serves ->
        me.value = (me.command == FLUSH -> 0 : me.value + 1);
        acknowledged = (me.command == FLUSH -> 0 : acknowledged + 1);
        if
        :: me.sent > 1 && me.command != FLUSH && on(WRITTEN_KEY_IS_SENT_AGAIN) -> me.unsent_writes++
        :: me.sent > 1 && me.command == FLUSH && on(FLUSH_AT_SOURCE_ENDS_MOVE) -> end_outgoing_move()
        :: else
        fi
    :: !me.was_served && !serves && me.log.incoming ->
        me.value = (me.command == FLUSH -> 0 : me.value + 1);
        me.received = (on(WRITE_AT_TARGET_ENDS_MOVE) -> 0 : me.received)
    :: else
    fi;
    me.command = 0; me.was_served = false
}

/* -- Raft -- */

inline end_proposal() {
    me.is_changing = false; me.is_proposal_of_former_primary = false; me.proposed_owner = 0;
    me.is_sealed = me.is_sealed && me.log.incoming
}

inline commit() {
    if
    :: me.proposal.epoch > newest_epoch ->
        newest_epoch++; owner_in[newest_epoch] = me.proposed_owner;
        end_outgoing_move()
    :: else
    fi;
    copy_record(me.log, me.proposal); learn(me.log.epoch); end_proposal()
}

inline change_primary() {
    deposed_shard = id; deposed_epoch = me.known_epoch; deposed_outgoing = me.outgoing;
    moves_before_election = moves;
    me.is_proposal_of_former_primary = me.is_changing;
    me.known_epoch = me.log.epoch; me.command = 0; me.was_served = false; me.cleanup = 0;
    end_outgoing_move();
    me.received = (me.log.incoming && !on(NEW_PRIMARY_REFUSES_PIECES));
    me.is_sealed = me.log.incoming && on(NEW_PRIMARY_IS_SEALED)
}

/* -- The network -- */

inline delay(index) { events_left--; copy_message(delayed[index], me.inbox); delayed_to[index] = id }

inline deliver(index) { copy_message(me.inbox, delayed[index]); clear_message(delayed[index]); delayed_to[index] = 0 }

/* -- The steps -- */

#define next ((id + 1) % SHARDS)
#define previous ((id + 2) % SHARDS)
#define may_ask \
    (me.log.incoming && me.proposal.incoming && !(me.inbox.kind == OUTCOME && me.inbox.move == me.log.incoming))

proctype shard(byte id) {
end:
    do
    /* The source offers, copies, verifies, holds and decides. */
    :: d_step { may_offer(next) -> offer(next) }
    /* Without a removal, the two possible targets of the first move are symmetric. */
    :: d_step { may_offer(previous) && (moves || has_removal) -> offer(previous) }
    :: d_step { me.phase == OFFERING && me.answered -> me.phase = COPYING; send_piece(VALUE, me.value) }
    :: d_step { me.phase == OFFERING && me.answered && events_left ->
           events_left--; me.phase = COPYING; send_piece(VALUE, DAMAGED_VALUE) }
    :: d_step { (me.phase == COPYING || me.phase == VERIFIED) && me.unsent_writes -> send_changes() }
    :: d_step { me.phase == COPYING && me.answered == me.sent &&
           require(COPY_IS_VERIFIED, shards[me.target].value == me.value || me.unsent_writes && !is_large) ->
           me.phase = VERIFIED }
    :: d_step { me.phase == VERIFIED -> me.phase = HOLDING }
    :: d_step { me.phase == HOLDING && require(SOURCE_WAITS_FOR_FENCE, !me.command) ->
           me.phase = SEALING; send_changes() }
    :: d_step { me.phase == SEALING && events_left -> events_left--; me.phase = VERIFIED }
    :: d_step { me.phase == SEALING && !me.is_changing &&
           require(DECISION_WAITS_FOR_LAST_ANSWER, me.answered == me.sent) &&
           require(CLOSING_ENDS_MOVE, me.had_closed == me.log.has_closed) ->
           me.phase = DECIDING; me.is_changing = true; me.proposed_owner = me.target;
           me.proposal.epoch++; me.proposal.has_leftovers = true }
    :: d_step { me.phase && require(PROPOSED_DECISION_IS_FINAL, me.phase != DECIDING) -> end_outgoing_move() }

    /* The target accepts the offer and the pieces. */
    :: d_step { me.inbox.kind == OFFER && me.inbox.move != me.log.incoming && !me.is_changing &&
           require(OFFER_WAITS_FOR_CLEANUP, !me.log.has_leftovers) &&
           require(OFFER_WAITS_FOR_EARLIER_MOVE, !me.log.incoming) &&
           require(OWNER_REFUSES_OFFER, !is_known_owner) ->
           me.is_changing = true; me.proposal.incoming = me.inbox.move;
           me.proposal.has_closed = me.log.has_closed || me.inbox.content; me.received = 1 }
    :: d_step { me.inbox.kind == OFFER && me.inbox.move == me.log.incoming -> answer() }
    :: d_step { has_piece && can_commit && require(TARGET_WAITS_FOR_FENCE, !(me.inbox.seals && me.command)) ->
           receive_piece() }

    /* The copy expires, although a write at the source has renewed its expiry time. A large key has an expiry
     * time only while the target is sealed. */
    :: d_step { events_left && me.log.incoming && me.value && asked.outgoing == me.log.incoming &&
           asked.unsent_writes && (!is_large || me.is_sealed) ->
           events_left--; me.value = 0;
           me.received = (is_large && on(EXPIRY_OF_LARGE_KEY_ENDS_MOVE) -> 0 : me.received) }

    /* The target receives the outcome from the source's primary, from a deposed one, or by gossip. */
    :: d_step { may_ask && !is_deleted(source_of[me.log.incoming]) &&
           require(OUTCOME_WAITS_FOR_END_OF_MOVE, asked.outgoing != me.log.incoming) &&
           require(OUTCOME_WAITS_FOR_ENTRY_OF_TERM, !asked.is_proposal_of_former_primary) ->
           set_message(me.inbox, OUTCOME, me.log.incoming, 0, asked.known_epoch, false) }
    :: d_step { may_ask && deposed_shard == source_of[me.log.incoming] && deposed_outgoing != me.log.incoming &&
           require(OUTCOME_NEEDS_TERM_OF_MOVE, me.log.incoming <= moves_before_election) ->
           set_message(me.inbox, OUTCOME, me.log.incoming, 0, deposed_epoch, false) }
    :: d_step { me.inbox.kind == OUTCOME && me.inbox.content > me.known_epoch -> learn(me.inbox.content) }
    :: d_step { me.log.incoming && me.known_epoch < newest_epoch -> learn(newest_epoch) }
    :: d_step { is_unclaimed && me.log.incoming && !me.is_changing ->
           me.is_changing = true; me.proposal.epoch = me.known_epoch }
    :: d_step { me.inbox.kind == OUTCOME && me.inbox.content <= me.known_epoch && me.log.incoming &&
           !me.is_changing && require(OUTCOME_NAMES_ITS_MOVE, me.inbox.move == me.log.incoming) &&
           require(END_WAITS_FOR_CLAIM, !is_unclaimed) ->
           end_incoming_move(); clear_message(me.inbox) }
    :: d_step { me.log.incoming && is_deleted(source_of[me.log.incoming]) && !me.is_changing && !is_unclaimed ->
           end_incoming_move() }

    /* The primary deletes leftovers. */
    :: d_step { me.log.has_leftovers && !me.cleanup && require(CLEANUP_WAITS_FOR_COMMIT, !me.is_changing) ->
           me.cleanup = SCANNING }
    :: d_step { me.cleanup == SCANNING && can_commit -> me.cleanup = DELETED; me.value = 0 }
    :: d_step { me.cleanup == DELETED && !me.is_changing ->
           me.cleanup = 0; me.is_changing = true; me.proposal.has_leftovers = false }

    /* The operator closes the leaving shard in the others' logs, and then deletes it. */
    :: d_step { has_removal && id != LEAVING_SHARD && !me.log.has_closed && !me.is_changing &&
           owner_in[me.known_epoch] != LEAVING_SHARD ->
           me.is_changing = true; me.proposal.has_closed = true;
           me.proposal.epoch = (is_unclaimed -> me.log.epoch : me.known_epoch) }
    :: d_step { !may_remove && id != LEAVING_SHARD && me.log.has_closed &&
           require(REMOVAL_WAITS_FOR_OWNER, owner_in[me.log.epoch] == id) -> may_remove = true }

    :: d_step { may_admit && serves && require(SOURCE_HOLDS_WRITES, !is_paused) -> admit(WRITE) }
    :: d_step { may_admit_without_key -> admit(SCRIPT) }
    :: d_step { may_admit_without_key -> admit(FLUSH) }
    :: d_step { me.command -> execute() }

    /* A former primary's proposal commits if that node is elected again, and is discarded otherwise. */
    :: d_step { me.is_changing -> commit() }
    :: d_step { me.is_proposal_of_former_primary -> copy_record(me.proposal, me.log); end_proposal() }
    :: d_step { events_left && can_commit -> events_left--; change_primary() }

    /* The network keeps a copy of a message, and delivers it at any later time. */
    :: d_step { events_left && me.inbox.kind && !delayed[0].kind -> delay(0) }
    :: d_step { events_left && me.inbox.kind && delayed[0].kind && !delayed[1].kind -> delay(1) }
    :: d_step { delayed[0].kind && delayed_to[0] == id -> deliver(0) }
    :: d_step { delayed[1].kind && delayed_to[1] == id -> deliver(1) }
    od
}

/* -- The properties -- */

#define owner owner_in[newest_epoch]
#define for_all(property) (property(0) && property(1) && property(2))
#define serves_only_as_owner(s) \
    (s == owner || owner_in[shards[s].known_epoch] != s || shards[s].known_epoch > shards[s].log.epoch)
#define has_no_unrecorded_key(s) \
    (s == owner || !shards[s].value || shards[s].log.incoming || shards[s].log.has_leftovers)
#define has_finished(s) (is_deleted(s) || \
    !shards[s].log.incoming && !shards[s].log.has_leftovers && !shards[s].is_sealed && !shards[s].phase)
#define is_safe (shards[owner].value == acknowledged && !(may_remove && owner == LEAVING_SHARD) && \
    for_all(serves_only_as_owner) && for_all(has_no_unrecorded_key))

init {
    atomic {
        /* The parameters come from the environment, so that one compilation serves all runs. */
        c_code {
            disabled_guard = atoi(getenv("DISABLED_GUARD"));
            shards_used = atoi(getenv("SHARDS"));
            moves_max = atoi(getenv("MOVES"));
            has_removal = atoi(getenv("HAS_REMOVAL"));
            now.is_large = atoi(getenv("IS_LARGE"));
            now.events_left = atoi(getenv("EVENTS"));
        };
        shards[0].value = acknowledged;
        run shard(0); run shard(1);
        if
        :: shards_used == SHARDS -> run shard(2)
        :: else
        fi
    }
    do
    :: d_step { may_remove && !is_removed -> is_removed = true }
    :: atomic { !is_safe -> assert(false) }
    /* When no step is possible any more, the owner must serve the slot, and no work may remain. */
    :: atomic { timeout -> assert(shards[owner].log.epoch == newest_epoch && for_all(has_finished)) }
    od
}
