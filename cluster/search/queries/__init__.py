"""The search commands (FT.*), without I/O: what each shard is asked, and how the replies are merged.

| module | contents |
|---|---|
| plan.py | the interface of a planned query, and the limits on replies |
| options.py | the options of FT.SEARCH and FT.AGGREGATE, and the KNN clause of a query |
| hits.py | FT.SEARCH |
| aggregation.py, rows.py, expressions.py | FT.AGGREGATE |
| groups.py, distinct.py, added_fields.py | its GROUPBY |
| replies.py, results.py | decoding the module's replies, and encoding merged ones |
| cursors.py | FT.CURSOR |
| summaries.py | FT.INFO, FT.TAGVALS and FT.SPELLCHECK |
| index_state.py | the check of an index that precedes each query in the engine |
| slot_filter.py | how a shard leaves out the documents of slots that it does not serve |
| rescan.py | the repair of indexes in an engine that has replayed the log late |
| definitions.py, definition_store.py | index definitions, and how a shard stores them |
| definition_guards.py, query_guards.py | what is refused because it can crash the module |
| exact_filters.py | the guards that keep the FILTER of an index from failing |
| document_deletion.py | FT.DROPINDEX … DD |
| valkey_search.py | the rules that keep the answers of valkey-search complete |
| permissions.py | a user's right to the documents of an index |

cluster/search/ sends the queries to the shards.
"""

HOLDS_SHARED_STATE = False  # in all modules of this package
