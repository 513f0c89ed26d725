"""``artemis monitoring``."""

from __future__ import annotations

from importlib.resources import files

import click

from artemis.api.programs.cli.options import CliCommand

FILES = {"alerts": "alerts.yml", "service-alerts": "service-alerts.yml", "dashboard": "grafana.json"}


@click.command(cls=CliCommand, short_help="Print the alert rules or the dashboard.")
@click.argument("name", type=click.Choice(list(FILES)))
def monitoring(name: str) -> None:
    """Print Prometheus's alert rules for the cluster or for its services, or the dashboard for Grafana.

    They belong to the version of this command, which contacts no node.

    Example: artemis monitoring alerts > /etc/prometheus/alerts.yml
    """
    click.echo(files(__package__).joinpath(FILES[name]).read_bytes(), nl=False)
