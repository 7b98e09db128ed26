"""A primary's part in the settlement of forwarded writes (front/settlement/).

| module | owns |
|---|---|
| `recorder.py` | the probes and markers that the ledger needs |
| `retention.py` | the part of the log that is kept for its recent records |
| `service.py` | the bound connections, and the answers to AZIMUTH.SETTLE |
| `record_search.py` | the search for completion records in the log |
"""
