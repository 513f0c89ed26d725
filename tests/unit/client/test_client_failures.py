"""What the log says when background work fails."""

from artemis.client import Refused, Unavailable
from artemis.client.connection.failures import LASTING_S, FailureLog
from tests.support.client_drivers import ORDERS

AWAY = Unavailable("HTTP 429 too many watches", definite=True)


class Task:
    def __init__(self):
        self.now = 0.0
        self.is_in_outage = False
        self.log = FailureLog("the watch", lambda: self.now, lambda: self.is_in_outage)

    def fail_for(self, seconds, error):
        for _ in range(int(seconds)):
            self.log.failed(error)
            self.now += 1


def test_each_cause_is_a_warning_once_until_the_task_works_again(caplog):
    task = Task()
    for _ in range(2):
        for error in (Refused("http-401", "unknown token"), Refused("http-403", "no permission"), KeyError("a bug")):
            task.fail_for(3, error)
        task.log.succeeded()
        task.log.succeeded()
    endings = ["unknown token", "no permission", "KeyError('a bug')", "works again"] * 2
    assert all(line.endswith(ending) for line, ending in zip(caplog.messages, endings, strict=True))


def test_unavailability_is_a_warning_only_if_it_lasts_and_is_no_outage(caplog):
    task = Task()
    task.fail_for(LASTING_S - 1, AWAY)
    task.log.succeeded()
    task.is_in_outage = True
    task.fail_for(3 * LASTING_S, AWAY)
    task.is_in_outage = False
    task.fail_for(2, AWAY)
    assert caplog.messages == []
    task.fail_for(3 * LASTING_S, AWAY)
    assert caplog.messages == ["the watch fails, and the client keeps trying: HTTP 429 too many watches"]


def test_a_refusal_that_follows_an_outage_is_a_warning(driver, cluster, caplog):
    cluster.down("refused")
    registration = driver.register(ORDERS, wait=False)
    driver.until(lambda: registration.last_error)
    cluster.refusals["orders"] = {"errorCode": "no-permission", "errorMessage": "another region"}
    cluster.up()
    driver.until(lambda: "another region" in registration.last_error)
    sent = len(cluster.sent("register.json"))
    driver.until(lambda: len(cluster.sent("register.json")) > sent + 2)
    assert caplog.text.count("the registry refuses 'orders/orders-1': another region") == 1
