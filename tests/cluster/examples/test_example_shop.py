"""``examples/shop/`` under load, through deploys and outages: no order fails, and beat never runs twice."""

import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import contextmanager

import httpx
import pytest

from artemis.client import ArtemisClient, ServiceTransport
from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until
from tests.support.paths import ROOT
from tools.example import Shop

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


class Customers:
    """Place orders by service name without a pause. They are POST requests, which no layer may send twice."""

    def __init__(self, http):
        self.http = http
        self.served = []
        self.failures = []
        self.is_done = False

    def order(self):
        while not self.is_done:
            try:
                response = self.http.post("http://storefront/orders", data={"item": "tea"}).raise_for_status()
                self.served.append(response.json())
            except httpx.HTTPError as exc:
                self.failures.append(repr(exc))
            time.sleep(0.02)

    def ports(self, service, count=60):
        """Count at which ports the next orders are served."""
        begin = len(self.served) + 3  # not those that are in flight
        until(lambda: self.failures or len(self.served) >= begin + count, "orders are served")
        assert self.failures == []
        return Counter(order[f"{service}_port"] for order in self.served[begin : begin + count])

    def until_served_by(self, service, ports):
        until(lambda: set(self.ports(service)) == set(ports), f"orders go to {service} at {ports}")


@contextmanager
def customers_of(client):
    with httpx.Client(transport=ServiceTransport(client), timeout=60) as http:
        customers = Customers(http)
        threads = [threading.Thread(target=customers.order) for _ in range(3)]
        for thread in threads:
            thread.start()
        try:
            yield customers
        finally:
            customers.is_done = True
            for thread in threads:
                thread.join()
    assert customers.failures == []


@pytest.fixture
def shop(cluster, tmp_path):
    shop = Shop(tmp_path, [address.url for address in cluster.addresses.values()])
    yield shop
    shop.stop()
    for path in tmp_path.glob("*.log"):
        sys.stdout.write(f"--- {path.name}\n{path.read_text()[-3000:]}")


def artemis(shop, *arguments):
    subprocess.run(["artemis", *arguments, "--timeout=60s"], env=shop.environment, check=True)


def count_in_logs(shop, pattern, text):
    return sum(path.read_text().count(text) for path in shop.directory.glob(f"{pattern}.log"))


def until_refilled(shop):
    """Wait until beat has sent another task, and the worker has called the stock for it."""
    sent = count_in_logs(shop, "scheduler-*", "Sending due task")
    until(lambda: count_in_logs(shop, "scheduler-*", "Sending due task") > sent, "beat sends a task", 120)
    refills = count_in_logs(shop, "worker", "succeeded")
    until(lambda: count_in_logs(shop, "worker", "succeeded") > refills, "the worker refills the stock")


def reload(shop, name):
    """Send SIGHUP to a storefront, and wait until its workers have been replaced."""
    workers = re.findall(r"Booting worker with pid: (\d+)", (shop.directory / f"{name}.log").read_text())
    shop.processes[name].send_signal(signal.SIGHUP)
    until(lambda: not any(os.path.exists(f"/proc/{pid}") for pid in workers), "the old workers have exited")


def start_scheduler(shop, name):
    # Beat holds a file lock for as long as it lives. A second one would exit at once, and its candidate with it.
    shop.start_scheduler(name, "flock", "--nonblock", "--no-fork", str(shop.directory / "beat.lock"))


@pytest.mark.repetition
def test_no_order_fails_and_beat_never_runs_twice(cluster, shop):
    old_storefronts, storefronts, old_stocks, stocks = (free_ports(2) for _ in range(4))
    for storefront, stock in zip(old_storefronts, old_stocks, strict=True):
        shop.start_storefront(storefront)
        shop.start_stock(stock)
    shop.wait_for("stock", 2)
    shop.wait_for("storefront", 2)
    shop.start_worker()
    start_scheduler(shop, "scheduler-1")
    until_refilled(shop)
    start_scheduler(shop, "scheduler-2")

    with ArtemisClient([each.url for each in cluster.addresses.values()]) as client, customers_of(client) as customers:
        customers.until_served_by("storefront", old_storefronts)

        # A rolling deploy of everything.
        for number in range(2):
            shop.start_storefront(storefronts[number])
            shop.start_stock(stocks[number])
            shop.wait_for("storefront", 3)
            shop.wait_for("stock", 3)
            shop.stop(f"storefront-{old_storefronts[number]}", f"stock-{old_stocks[number]}")
            assert len(client.lookup("storefront").instances) == len(client.lookup("stock").instances) == 2
        start_scheduler(shop, "scheduler-3")
        assert shop.processes["scheduler-1"].poll() is None
        shop.stop("scheduler-1")
        customers.until_served_by("storefront", storefronts)
        customers.until_served_by("stock", stocks)
        until_refilled(shop)

        # SIGHUP.
        reload(shop, f"storefront-{storefronts[0]}")
        customers.until_served_by("storefront", storefronts)

        # A canary, which gets nothing until it has a share.
        (canary,) = free_ports(1)
        artemis(shop, "canary", "set", "storefront", "next", "0", "--reason=test")
        shop.start_storefront(canary, SHOP_GROUP="next")
        until(lambda: len(client.lookup("storefront", rule=None).instances) == 3)
        assert canary not in customers.ports("storefront")
        artemis(shop, "canary", "set", "storefront", "next", "10", "--reason=test")
        until(lambda: canary in customers.ports("storefront"))
        assert 5 <= customers.ports("storefront", 100)[canary] <= 15
        shop.stop(f"storefront-{canary}")

        # A drain.
        (drained,) = [each for each in client.lookup("stock").instances if each.port == stocks[0]]
        client.pull_out(drained, by="ann", reason="test")
        customers.until_served_by("stock", stocks[1:])
        client.bring_back(drained, by="ann", reason="test")
        customers.until_served_by("stock", stocks)

        # The leader's death.
        cluster.kill(cluster.leader())
        successor = cluster.leader()
        customers.until_served_by("storefront", storefronts)
        until_refilled(shop)

        # A loss of quorum, during which beat stops and new workers start from the disk cache.
        terms = count_in_logs(shop, "scheduler-*", "no longer the primary")
        cluster.kill(successor)
        reload(shop, f"storefront-{storefronts[1]}")
        until(lambda: count_in_logs(shop, "scheduler-*", "no longer the primary") > terms, "beat is stopped")
        customers.until_served_by("storefront", storefronts)
        customers.until_served_by("stock", stocks)
        cluster.heal()
        until_refilled(shop)
        client.keys.put("shop/limit", "2")
        order = {"item": "tea", "count": "3"}
        until(lambda: customers.http.post("http://storefront/orders", data=order).status_code, equals=400)
        customers.until_served_by("storefront", storefronts)

    assert {name: process.poll() for name, process in shop.processes.items()} == dict.fromkeys(shop.processes)
    assert count_in_logs(shop, "*", "Traceback") == 0
    sys.stdout.write(f"{len(customers.served)} orders\n")


def test_make_example_prints_commands_that_work_and_stops_everything(tmp_path):
    program = f"import pathlib, sys, tools.example as e; sys.exit(e.main(pathlib.Path({str(tmp_path)!r})))"
    with subprocess.Popen([sys.executable, "-c", program], cwd=ROOT, stdout=subprocess.PIPE, text=True) as example:
        try:
            shown = ""
            while "Ctrl-C" not in shown:
                line = example.stdout.readline()
                assert line, shown
                shown += line
            commands = shown[shown.index("export ") : shown.index("Ctrl-C")]
            output = subprocess.check_output(["sh", "-ec", commands], text=True)
            assert '"left":' in output
            assert re.search(r"storefront +2", output)
        finally:
            example.send_signal(signal.SIGINT)
        assert example.wait(60) == 0
    assert not [pid for pid in re.findall(r"pid (\d+)", shown) if os.path.exists(f"/proc/{pid}")]
