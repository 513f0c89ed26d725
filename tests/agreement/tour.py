"""A fixed scenario in which every protocol registers, and the traffic features meet in the service ``orders`` of us."""

from __future__ import annotations

from tests.agreement.rules import NAMED_MACHINE, Instance


def us(number):
    return "us", "orders", number


def eu(number):
    return "eu", "orders", number


def tour(scenario):
    scenario.register(Instance("snake", *us(1), weight=2))
    scenario.register(
        Instance("consul-agent", *us(2), tag="green"),
        Instance("java", *us(3), group="next"),
        Instance("eureka", *eu(1)),
        Instance("permanent", *eu(2), group="next"),
        Instance("consul-catalog", *eu(3)),
        Instance("regionless", "us", "stock", 1),
        Instance("checked", "us", "stock", 2),
        Instance("replication", "us", "stock", 3, is_up=False),
    )
    scenario.wait(1)
    scenario.set_canary("us", "orders", "next", 10)
    scenario.register(Instance("snake", *us(NAMED_MACHINE)))
    scenario.unregister(us(NAMED_MACHINE))
    scenario.change(us(3), "zone", "b")
    scenario.toggle_election("us", "orders")
    scenario.move_primary("us", "orders")
    scenario.wait(50)  # Eureka's delta forgets the registrations
    scenario.set_canary("us", "orders", "next", 0)
    scenario.set_failover("us", "orders", 2)
    scenario.set_node("us", 2, "critical")
    scenario.pull_out(us(1), "machine")  # fails over
    scenario.set_node("eu", 3, "warning")
    scenario.fall_silent(eu(1))
    scenario.change(eu(3), "port", 81)
    scenario.toggle_link("us")
    scenario.toggle_link("us")
    scenario.bring_back("us", ("machine", "10.1.0.1"))
    scenario.unregister(("us", "stock", 1))
    scenario.register(Instance("eureka", "us", "stock", 1))  # the same id, now with a region
    scenario.unregister(("us", "stock", 3))
    scenario.register(Instance("consul-catalog", "us", "stock", 3))
    scenario.report(("us", "stock", 3), "warning")
    scenario.wait(10)  # fails back
