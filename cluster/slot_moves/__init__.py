"""Slot moves: one shard gives slots to another in one atomic step, while clients use them.

Read the files in this order:

1. The protocol: source.py has the phases and the decision, target.py the other side, and messages.py what
   they exchange. manager.py runs both sides on a node, with the record and the interface of context.py.
2. The copy: copier.py reads keys through engine_link.py, and large ones through key_snapshot.py. requests.py
   sends them in pieces, which pieces.py executes on the target. writes.py finds what clients have written
   meanwhile, and effects.py tells their writes from the move's own. cleanup.py deletes the old keys.
3. The check before the decision: verifier.py compares both copies with the reads of reads.py.
4. The clients: table.py says which slots are leaving, arriving or left over. barrier.py waits for the
   commands in flight. foreign_slots.py decides when keys of other shards' slots are hidden, and
   foreign_keys.py hides them. pace.py leaves the clients their share of the time, and throttle.py slows
   those that outrun a move.
5. The operator: operations/ plans, starts and cancels moves, with the sizes that size_report.py measures.

All of this is pure. process/ encodes the messages for the network. The owners of slots are recorded in
cluster/shard/routing/slot_ownership.py, because every cluster needs them.
"""
