"""The settings of probes, and the rule for the addresses they may reach. Nothing here opens a connection."""

import pytest

from artemis.api.common.checks.networks import CheckNetworks
from artemis.api.programs.cli.tools import main

EVERYTHING = "0.0.0.0/0 ::/0"


@pytest.mark.sample(19)
@pytest.mark.parametrize(
    ("networks", "address", "allowed"),
    [
        ("", "10.0.0.1", False),
        ("", "127.0.0.1", False),
        ("10.0.0.0/8", "10.0.0.0", True),
        ("10.0.0.0/8", "10.255.255.255", True),
        ("10.0.0.0/8", "9.255.255.255", False),
        ("10.0.0.0/8", "11.0.0.0", False),
        ("10.0.0.9", "10.0.0.9", True),
        ("10.0.0.9", "10.0.0.8", False),
        ("10.0.0.0/8 fd12::/16", "fd12::1", True),
        ("10.0.0.0/8 fd12::/16", "fd13::1", False),
        # IPv4 inside IPv6 is judged as IPv4
        ("10.0.0.0/8", "::ffff:10.0.0.1", True),
        ("10.0.0.0/8", "64:ff9b::a00:1", True),
        ("::/0", "::ffff:10.0.0.1", False),
        ("::/0", "64:ff9b::a00:1", False),
        ("::ffff:10.0.0.0/104", "10.0.0.1", True),
        ("::ffff:10.0.0.0/104", "11.0.0.1", False),
        # loopback needs an entry that lies wholly within it
        (EVERYTHING, "127.0.0.1", False),
        (EVERYTHING, "127.255.0.1", False),
        (EVERYTHING, "::1", False),
        (EVERYTHING, "::ffff:127.0.0.1", False),
        ("126.0.0.0/7", "127.0.0.1", False),
        ("::/127", "::1", False),
        ("127.0.0.0/8", "127.3.2.1", True),
        ("127.0.0.0/8", "::ffff:127.0.0.1", True),
        ("127.0.0.0/8", "::1", False),
        ("::1", "::1", True),
        ("127.0.0.2 0.0.0.0/0", "127.0.0.1", False),
        # neighbours of denied addresses
        (EVERYTHING, "1.0.0.0", True),
        (EVERYTHING, "169.253.255.255", True),
        (EVERYTHING, "169.255.0.0", True),
        (EVERYTHING, "223.255.255.255", True),
        (EVERYTHING, "100.100.100.201", True),
        (EVERYTHING, "fd00:ec3::254", True),
        # not plain addresses
        (EVERYTHING, "localhost", False),
        (EVERYTHING, "010.0.0.1", False),
        (EVERYTHING, "2130706433", False),
        (EVERYTHING, "fd12::1%eth0", False),
        (EVERYTHING, "", False),
    ],
)
def test_address_rule(networks, address, allowed):
    assert CheckNetworks(networks.split()).allows(address) is allowed


DENIED_IPV4 = (
    *("0.0.0.0", "0.255.255.255", "169.254.0.0", "169.254.169.254", "169.254.255.255"),
    *("224.0.0.1", "240.0.0.1", "255.255.255.255", "100.100.100.200", "168.63.129.16"),
)
DENIED_IPV6 = (
    "::",
    "::10.0.0.1",
    "fe80::1",
    "febf::1",
    "ff02::1",
    "fd00:ec2::254",
    "fd20:ce::254",
    "fd00:c1::a9fe:a9fe",
)


@pytest.mark.sample(6)
@pytest.mark.parametrize(
    "address", [*(prefix + each for each in DENIED_IPV4 for prefix in ("", "::ffff:", "64:ff9b::")), *DENIED_IPV6]
)
def test_denied_addresses_cannot_be_allowed(address):
    assert "never probed" in CheckNetworks([*EVERYTHING.split(), address]).refusal(address)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (None, "cannot be read"),
        (b"", "must contain certificates"),
        (b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n", "must contain certificates"),
    ],
)
def test_config_check_refuses_an_unusable_check_ca_file(tmp_path, capsys, content, message):
    ca_file, settings = tmp_path / "ca.pem", tmp_path / "node.toml"
    if content is not None:
        ca_file.write_bytes(content)
    settings.write_text(f'check_ca_file = "{ca_file}"\n')
    assert main(["config", "check", str(settings)]) == 2
    assert f"check_ca_file = {ca_file}: {message}" in capsys.readouterr().err
