"""The log names who sends plain HTTP to a TLS port, at a limited rate."""

from artemis.api.server.plain_http import PERIOD_S, SENDERS_MAX, TLS_REQUIRED, PlainHttpLog


def test_each_sender_is_logged_once_in_a_period_and_only_so_many(caplog):
    now = 0.0
    log = PlainHttpLog(lambda: now)
    addresses = [f"10.0.0.{number}" for number in range(SENDERS_MAX + 5)]

    def logged_of(senders):
        caplog.clear()
        assert {log.refuse(address) for address in senders} == {TLS_REQUIRED}
        return [record.args[0] for record in caplog.records]

    assert logged_of([addresses[0]] * 100 + addresses) == addresses[:SENDERS_MAX]
    now += PERIOD_S - 1
    assert logged_of(addresses) == []
    now += 1
    assert logged_of([addresses[-1], addresses[0]]) == [addresses[-1], addresses[0]]
