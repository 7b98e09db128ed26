"""The checker for the `bank` workload.

`TRANSFER` is MULTI, `DECRBY from n`, `INCRBY to n`, `RPUSH ledger entry`, EXEC. `AUDIT` is MULTI, GET of all
accounts, LRANGE, EXEC. An entry is `value:from:to:n`, and all accounts start at 0. The ledger gives the order
of the transfers, which determines everything else:

1. The ledger is a list (lists.py): every acknowledged transfer appears once, at the position that it
   returned, and positions and lengths follow real time.
2. The balances in an audit equal the result of replaying its ledger, so their sum is 0.
3. The two balances that a transfer returned are those at its position in the ledger.

The check is exact as far as the ledger is known. It skips balances returned after a position that no audit
shows and no acknowledged transfer took. Cost: O(n log n) and one pass over every audit.
"""

from collections.abc import Sequence
from dataclasses import replace

from azimuth.cluster.scenario.checkers.common.findings import Findings, elements, is_count, shown
from azimuth.cluster.scenario.checkers.lists import ListCheck
from azimuth.cluster.scenario.workloads.history import TORN, Op, Result, Violation

Balances = dict[int, int]


def check_bank(key: str, ops: Sequence[Op]) -> list[Violation]:
    """Check the history of the `bank` workload for one set of accounts, and return the violations."""
    findings = Findings(key)
    ledger: list[Op] = []
    audits: list[tuple[Op, Sequence[object], Sequence[object]]] = []
    for op in ops:
        if op.command == "TRANSFER" and parse_entry(op.argument) is not None:
            ledger.append(_as_push(op, findings))
        elif op.command == "AUDIT":
            found = _audited(op, findings)
            reply = found[1] if found is not None else None
            result = op.result if found is not None else Result.DOUBT
            ledger.append(replace(op, command="LRANGE", argument=None, result=result, reply=reply))
            if found is not None:
                audits.append((op, *found))
        else:
            findings.invalid_command(op)
    check = ListCheck(key, ledger)
    findings.violations += check.run()
    for op, balances, entries in audits:
        _check_audit(op, balances, entries, findings)
    _check_transfers(check, ops, findings)
    return findings.violations


def parse_entry(entry: object) -> tuple[int, int, int] | None:
    """Parse a ledger entry into (from, to, amount). Returns None if it is malformed."""
    words = entry.split(":") if isinstance(entry, str) else []
    if len(words) != 4 or not all(word.isdecimal() for word in words[1:]):
        return None
    return int(words[1]), int(words[2]), int(words[3])


def _as_push(op: Op, findings: Findings) -> Op:
    push = replace(op, command="RPUSH", reply=None)
    match op.reply:
        case [giver, taker, length] if type(giver) is int and type(taker) is int and is_count(length, 1):
            push.reply = length
        case _ if op.result is Result.OK:
            findings.invalid_reply(op)
            push.result = Result.DOUBT
    return push


def _audited(op: Op, findings: Findings) -> tuple[Sequence[object], Sequence[object]] | None:
    """Parse the reply of an AUDIT operation into the account balances and the list of all transfers.

    Returns None if `op` was not acknowledged or its reply is malformed. A malformed reply is also reported to
    `findings`.
    """
    if op.result is not Result.OK:
        return None
    match elements(op.reply):
        case [list() | tuple() as balances, list() | tuple() as entries]:
            if balances and all(type(balance) is int for balance in balances):
                return balances, entries
    findings.invalid_reply(op)
    return None


def apply_entry(balances: Balances, entry: tuple[int, int, int]) -> None:
    giver, taker, amount = entry
    balances[giver] = balances.get(giver, 0) - amount
    balances[taker] = balances.get(taker, 0) + amount


def _check_audit(op: Op, balances: Sequence[object], entries: Sequence[object], findings: Findings) -> None:
    """Check that the account balances read by an audit match the list of transfers (`entries`) that it also
    read."""
    expected: Balances = {}
    for each in entries:
        entry = parse_entry(each)
        if entry is None:
            return  # never pushed: the list's checker reports it
        apply_entry(expected, entry)
    wrong = [
        (account, balance, expected.get(account, 0))
        for account, balance in enumerate(balances)
        if balance != expected.get(account, 0)
    ]
    if wrong:
        account, balance, by_ledger = wrong[0]
        total = sum(balance for balance in balances if isinstance(balance, int))
        text = (
            f"#{op.number} shows {balance} on account {account}, its ledger of {len(entries)} entries says "
            f"{by_ledger}; {len(wrong)} accounts are wrong, the total is {total}"
        )
        findings.add(TORN, text, op)


def _check_transfers(check: ListCheck, ops: Sequence[Op], findings: Findings) -> None:
    """Check that each bank transfer returned the correct account balances.

    The bank workload appends every transfer to a list, the ledger. Replaying the ledger up to a transfer
    gives the balances that the transfer should have returned.
    """
    acked = {op.argument: op for op in ops if op.command == "TRANSFER" and op.result is Result.OK}
    ledger: list[object] = list(check.list)
    beyond = {place: value for value, place in check.acked.items() if value not in check.findings.named}
    while (following := beyond.get(len(ledger) + 1)) is not None:
        ledger.append(following)
    balances: Balances = {}
    for place, each in enumerate(ledger, 1):
        entry = parse_entry(each)
        if entry is None:
            return
        apply_entry(balances, entry)
        op = acked.get(each)
        if op is None or each in check.findings.named or check.acked.get(str(each)) != place:
            continue
        returned = list(elements(op.reply) or ())[:2]
        expected = [balances[entry[0]], balances[entry[1]]]
        if returned != expected:
            text = f"#{op.number} returned balances {shown(returned[0])} and {shown(returned[1])}, at place "
            text += f"{place} of the ledger they are {expected[0]} and {expected[1]}"
            findings.add(TORN, text, op)
