"""The error for a command whose connection cannot get its client's settings."""

from types import SimpleNamespace

import pytest

from azimuth.cluster.front.clients.client_record import ClientRecord
from azimuth.cluster.front.forwarding.record_copy import Agreement, RecordCopy


@pytest.mark.parametrize(
    "reply,is_about_setting",
    [
        (b"-NOPERM this user cannot run CLIENT\r\n", True),
        (b"-BUSY A script is running\r\n", False),
        (b"-REFUSED Not executed, because the primary refuses this client: max number of clients\r\n", False),
    ],
)
def test_refusal_of_any_command_is_not_blamed_on_the_setting(reply, is_about_setting):
    sent = []
    lane = SimpleNamespace(closed=False, submit=lambda request, raw: sent.append(request))
    client = SimpleNamespace(record=ClientRecord(no_touch=True))
    copy = RecordCopy(client, lane, on_answered=list, on_tracking_set=list)
    copy._on_reply(Agreement.REFUSED, reply)
    assert len(sent) == 1 and copy.bring_into_agreement() is Agreement.REFUSED
    assert (b"send RESET" in copy.error.resp(), copy.error.resp() != reply) == (is_about_setting,) * 2
